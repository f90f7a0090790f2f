"""The client processes of `coordinate`: bank tellers, lock holders, and auditors that take backups.

    python -m tools.faults.coordinators teller|holder|auditor MANAGERS NUMBER FILE

A client runs until EOF on stdin, then prints its counts as one line of JSON. FILE is the resource that the lock
protects, or the backup file.
"""

import fcntl
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from madkv.client.blocking import BlockingClient
from madkv.client.blocking.transactions import BlockingTransaction
from madkv.errors import LockLost, OutcomeUnknown
from madkv.operate.backups.backup_file import BackupReader

ACCOUNTS = [b"%d/account" % number for number in range(10, 60)]
"""In a new cluster, these keys span all partitions."""
FIRST_BALANCE = 100
LOCK = b"bank/lock"
SHARED = b"bank/shared"
"""A counter of all transfers, incremented with `add`."""
LOCK_SECONDS = 2.0
PAUSE_PROBABILITY = 0.03
PAUSE_SECONDS = LOCK_SECONDS + 2
"""Longer than the lock's TTL, so a holder has lost the lock when it resumes."""


def balance(value: bytes | None) -> int:
    """Decode an account's balance."""
    return FIRST_BALANCE if value is None else int(value)


def total(pairs: Iterable[tuple[bytes, bytes]]) -> int:
    """Return the total balance of all accounts."""
    found = dict(pairs)
    return sum(balance(found.get(account)) for account in ACCOUNTS)


def scanned_total(store: BlockingClient) -> int:
    """Return the total balance from one consistent scan."""
    return total(store.scan(ACCOUNTS[0], ACCOUNTS[-1]))


def counted(store: BlockingClient, teller: int) -> int:
    """Return a teller's stored transfer count."""
    return int(store.get(b"bank/teller%d" % teller) or 0)


def run_teller(store: BlockingClient, number: int, is_running: Callable[[], bool]) -> dict[str, int]:
    """Transfer money between random accounts, counting each transfer in the same transaction."""
    rng = random.Random(number)
    made = unknown = attempts = audits = added = highest = 0

    def transfer(transaction: BlockingTransaction) -> None:
        nonlocal attempts
        attempts += 1
        (one, other), amount = rng.sample(ACCOUNTS, 2), rng.randrange(1, 20)
        balances = balance(transaction.get(one)), balance(transaction.get(other))
        count = int(transaction.get(b"bank/teller%d" % number) or 0)
        transaction.put(one, b"%d" % (balances[0] - amount))
        transaction.put(other, b"%d" % (balances[1] + amount))
        transaction.put(b"bank/teller%d" % number, b"%d" % (count + 1))

    while is_running():
        try:
            store.transact(transfer)
            made += 1
            count = store.add(SHARED)
            assert count > highest, f"the shared counter returned {count} after {highest}"
            added, highest = added + 1, count
        except OutcomeUnknown:
            unknown += 1
        if not made % 10:
            audits += 1
            found = scanned_total(store)
            assert found == FIRST_BALANCE * len(ACCOUNTS), f"the total balance is {found}"
    return {"made": made, "unknown": unknown, "conflicts": attempts - made - unknown, "audits": audits, "added": added}


def use_resource(path: Path, token: int, holder: int) -> bool:
    """Access the protected resource, unless it has seen a higher fencing token. Return whether it was accessed."""
    with open(path, "r+", encoding="ascii") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        highest, owner = map(int, file.read().split() or (0, 0))
        if token < highest:
            return False
        assert token > highest or holder == owner, f"holders {holder} and {owner} have the same token, {token}"
        file.seek(0)
        file.write(f"{token:20} {holder:20}")
    return True


def run_holder(store: BlockingClient, number: int, path: Path, is_running: Callable[[], bool]) -> dict[str, int]:
    """Repeatedly acquire the lock, occasionally pausing past its TTL."""
    rng = random.Random(number)
    taken = used = refused = lost = 0
    while is_running():
        try:
            with store.lock(LOCK, seconds=LOCK_SECONDS, value=b"%d" % number) as lock:
                taken += 1
                for _ in range(rng.randrange(1, 5)):
                    if rng.random() < PAUSE_PROBABILITY:
                        subprocess.Popen(["sh", "-c", f"sleep {PAUSE_SECONDS}; kill -CONT {os.getpid()}"])
                        os.kill(os.getpid(), signal.SIGSTOP)
                    was_held = lock.is_held
                    if use_resource(path, lock.token, number):
                        used += 1
                    else:
                        refused += 1
                        assert not was_held or not lock.is_held, "fenced off by a later holder while holding the lock"
                    time.sleep(rng.uniform(0, 0.02))  # simulated work under the lock
        except LockLost:
            lost += 1
    return {"taken": taken, "used": used, "refused": refused, "lost": lost}


def run_auditor(managers: str, path: Path, is_running: Callable[[], bool]) -> dict[str, int]:
    """Take backups, and check that each preserves the total balance and the order of the clients' writes."""
    made = failed = 0
    command = [sys.executable, "-m", "madkv.cli", "backup", str(path), "--force", "--managers", managers]
    is_last = False
    while not is_last:
        is_last = not is_running()  # In a short run, the faults may make all earlier backups fail.
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode >= 0 and "Traceback" not in done.stderr, f"`madkv backup` crashed: {done.stderr}"
        if done.returncode:  # a backup fails if a partition is unavailable for too long
            failed += 1
            print(done.stderr, end="", file=sys.stderr)
            continue
        made += 1
        pairs = {key: value for page in BackupReader(path).pages() for key, value, _ in page}
        found = total(pairs.items())
        assert found == FIRST_BALANCE * len(ACCOUNTS), f"the total balance is {found} in a backup"
        transfers = sum(int(value) for key, value in pairs.items() if key.startswith(b"bank/teller"))
        shared = int(pairs.get(SHARED, 0))
        assert shared <= transfers, f"a backup has {transfers} transfers, but the trailing counter is {shared}"
    return {"made": made, "failed": failed}


def main() -> None:
    """Run the given role until EOF on stdin."""
    role, managers, number, path = sys.argv[1:]
    stopping = threading.Event()

    def wait_for_eof() -> None:
        sys.stdin.read()
        stopping.set()

    threading.Thread(target=wait_for_eof, daemon=True).start()
    if role == "auditor":
        print(json.dumps(run_auditor(managers, Path(path), lambda: not stopping.is_set())))
        return
    with BlockingClient(managers=managers, notice=lambda line: None) as store:
        if role == "teller":
            counts = run_teller(store, int(number), lambda: not stopping.is_set())
        else:
            counts = run_holder(store, int(number), Path(path), lambda: not stopping.is_set())
    print(json.dumps(counts))


if __name__ == "__main__":
    main()
