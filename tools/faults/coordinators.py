"""Clients that coordinate through a cluster: tellers of a bank, holders of a lock, and auditors, who make backups. Each
is a process of its own.

    python -m tools.faults.coordinators teller|holder|auditor MANAGERS NUMBER FILE

It goes on until its input ends, and prints what it did as a line of JSON. FILE is what the lock protects, or a backup.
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
from madkv.client.coordination.blocking import BlockingTransaction
from madkv.errors import LockLost, OutcomeUnknown
from madkv.operate.backup_file import BackupReader

ACCOUNTS = [b"%d/account" % number for number in range(10, 60)]
"""In a new cluster, each partition owns some of them."""
FIRST_BALANCE = 100
LOCK = b"bank/lock"
SHARED = b"bank/shared"
"""A counter of all transfers, by `add`."""
LOCK_SECONDS = 2.0
PAUSE_CHANCE = 0.03
PAUSE_SECONDS = LOCK_SECONDS + 2
"""Longer than the lock lives: a holder that goes on after that has lost it."""


def balance(value: bytes | None) -> int:
    """Return what is in an account."""
    return FIRST_BALANCE if value is None else int(value)


def total(pairs: Iterable[tuple[bytes, bytes]]) -> int:
    """Return what is in all accounts."""
    found = dict(pairs)
    return sum(balance(found.get(account)) for account in ACCOUNTS)


def scanned_total(store: BlockingClient) -> int:
    """Return what is in all accounts at one point."""
    return total(store.scan(ACCOUNTS[0], ACCOUNTS[-1]))


def counted(store: BlockingClient, teller: int) -> int:
    """Return how many transfers of a teller the store has."""
    return int(store.get(b"bank/teller%d" % teller) or 0)


def tell(store: BlockingClient, number: int, goes_on: Callable[[], bool]) -> dict[str, int]:
    """Move money from account to account, and count that in the same transaction."""
    chance = random.Random(number)
    made = unknown = tries = audits = added = highest = 0

    def transfer(transaction: BlockingTransaction) -> None:
        nonlocal tries
        tries += 1
        (one, other), amount = chance.sample(ACCOUNTS, 2), chance.randrange(1, 20)
        balances = balance(transaction.get(one)), balance(transaction.get(other))
        count = int(transaction.get(b"bank/teller%d" % number) or 0)
        transaction.put(one, b"%d" % (balances[0] - amount))
        transaction.put(other, b"%d" % (balances[1] + amount))
        transaction.put(b"bank/teller%d" % number, b"%d" % (count + 1))

    while goes_on():
        try:
            store.transact(transfer)
            made += 1
            count = store.add(SHARED)
            assert count > highest, f"the shared counter has given {count} after {highest}"
            added, highest = added + 1, count
        except OutcomeUnknown:
            unknown += 1
        if not made % 10:
            audits += 1
            found = scanned_total(store)
            assert found == FIRST_BALANCE * len(ACCOUNTS), f"all accounts together have {found}"
    return {"made": made, "unknown": unknown, "conflicts": tries - made - unknown, "audits": audits, "added": added}


def use(path: Path, token: int, holder: int) -> bool:
    """Use what the lock protects, unless a later holder has used it; return whether it was used."""
    with open(path, "r+", encoding="ascii") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        highest, of = map(int, file.read().split() or (0, 0))
        if token < highest:
            return False
        assert token > highest or holder == of, f"holders {holder} and {of} have the same token, {token}"
        file.seek(0)
        file.write(f"{token:20} {holder:20}")
    return True


def hold(store: BlockingClient, number: int, path: Path, goes_on: Callable[[], bool]) -> dict[str, int]:
    """Take the lock again and again; sometimes, stop for longer than it lives."""
    chance = random.Random(number)
    taken = used = refused = lost = 0
    while goes_on():
        with store.lock(LOCK, seconds=LOCK_SECONDS, value=b"%d" % number) as lock:
            taken += 1
            for _ in range(chance.randrange(1, 5)):
                if chance.random() < PAUSE_CHANCE:
                    subprocess.Popen(["sh", "-c", f"sleep {PAUSE_SECONDS}; kill -CONT {os.getpid()}"])
                    os.kill(os.getpid(), signal.SIGSTOP)
                was_held = lock.is_held
                if use(path, lock.token, number):
                    used += 1
                else:
                    refused += 1
                    assert not was_held or not lock.is_held, "a later holder has used it while the lock is held"
                time.sleep(chance.uniform(0, 0.02))  # the work for which the lock is held
            try:
                lock.check()
            except LockLost:
                lost += 1
    return {"taken": taken, "used": used, "refused": refused, "lost": lost}


def audit(managers: str, path: Path, goes_on: Callable[[], bool]) -> dict[str, int]:
    """Make backups, and compare what clients have written one after the other."""
    made = failed = 0
    command = [sys.executable, "-m", "madkv.cli", "backup", str(path), "--force", "--managers", managers]
    while goes_on():
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:  # it cannot wait for a partition that is away for long
            failed += 1
            print(done.stderr, end="", file=sys.stderr)
            continue
        made += 1
        pairs = {key: value for page in BackupReader(path).pages() for key, value in page}
        found = total(pairs.items())
        assert found == FIRST_BALANCE * len(ACCOUNTS), f"all accounts together have {found} in a backup"
        transfers = sum(int(value) for key, value in pairs.items() if key.startswith(b"bank/teller"))
        shared = int(pairs.get(SHARED, 0))
        assert shared <= transfers, f"a backup has {transfers} transfers, and {shared} in the counter that follows them"
    return {"made": made, "failed": failed}


def main() -> None:
    """Work until the input ends."""
    role, managers, number, path = sys.argv[1:]
    is_over = threading.Event()

    def wait_for_end() -> None:
        sys.stdin.read()
        is_over.set()

    threading.Thread(target=wait_for_end, daemon=True).start()
    if role == "auditor":
        print(json.dumps(audit(managers, Path(path), lambda: not is_over.is_set())))
        return
    with BlockingClient(managers=managers, notice=lambda line: None) as store:
        if role == "teller":
            did = tell(store, int(number), lambda: not is_over.is_set())
        else:
            did = hold(store, int(number), Path(path), lambda: not is_over.is_set())
    print(json.dumps(did))


if __name__ == "__main__":
    main()
