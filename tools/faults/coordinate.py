"""One random fault after another, while clients coordinate by transactions and locks."""

import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from madkv.client.blocking import BlockingClient
from tools.common.checkout import ROOT
from tools.common.transcript import Transcript
from tools.faults.case import run_case
from tools.faults.chaos import Chaos
from tools.faults.coordinators import ACCOUNTS, FIRST_BALANCE, LOCK, LOCK_SECONDS, SHARED, counted, scanned_total
from tools.faults.mischief import Mischief
from tools.harness.cluster import Cluster

TELLERS, HOLDERS = 10, 20
END_SECONDS_MAX = 60.0
FREE_SECONDS_MAX = LOCK_SECONDS + 2 + 1
"""How long a lock may be taken after its holder has been killed, when the cluster is well."""


class Coordinate(Chaos):
    """Do one random fault after another, as chaos::run does. Meanwhile, ten clients move money between 50 accounts by
    transactions, one makes backups, and twenty take turns with a lock; some stop for longer than it lives. No money may
    be lost, also in a scan or a backup, each transfer counts once, also in a counter that all share, and what the lock
    protects never accepts an earlier holder after a later one. In the end, no transaction is open."""

    command = "./justw chaos::coordinate"
    verdict = "Coordination result: {}"
    has_tls = False

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Start the clients, do the faults, and end the clients."""
        managers = mischief.cluster.address
        with tempfile.TemporaryDirectory(prefix="madkv-coordinate-") as scratch:
            path = Path(scratch) / "protected"
            path.touch()
            roles = ["teller"] * TELLERS + ["holder"] * HOLDERS + ["auditor"]
            clients = [
                subprocess.Popen(
                    [sys.executable, "-m", "tools.faults.coordinators", role, managers, str(number),
                     f"{path}.backup" if role == "auditor" else str(path)],
                    cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
                )
                for number, role in enumerate(roles)
            ]  # fmt: skip
            try:
                yield from super().act(mischief)
                for client in clients:
                    assert client.stdin is not None
                    client.stdin.close()
                    client.stdin = None  # for `communicate`
                self._did = [client.communicate(timeout=END_SECONDS_MAX)[0] for client in clients]
                self._statuses = [client.returncode for client in clients]
                self._look(managers, path)
                mischief.wait_until(lambda: not _open_transactions(mischief.cluster), "the end of all transactions")
            finally:
                for client in clients:
                    client.kill()
                    client.wait()

    def _look(self, managers: str, path: Path) -> None:
        """Read what the store has in the end, and kill a holder of the lock."""
        with BlockingClient(managers=managers) as store:
            self._total = scanned_total(store)
            self._counted = [counted(store, number) for number in range(TELLERS)]
            self._shared = int(store.get(SHARED) or 0)
            holder = subprocess.Popen(
                [sys.executable, "-m", "tools.faults.coordinators", "holder", managers, "99", str(path)],
                cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL,
            )  # fmt: skip
            while store.lock_holder(LOCK) is None:
                time.sleep(0.01)  # between two looks at the lock
            holder.kill()
            killed = time.monotonic()
            holder.wait()
            with store.lock(LOCK):
                self._free_seconds = time.monotonic() - killed

    def judge(self, mischief: Mischief, out: Transcript) -> bool:
        """Compare what the clients were told with what the store has."""
        if any(self._statuses):
            out.say("a client has failed; its error is above")
            return False
        did = [json.loads(line) for line in self._did]
        tellers, holders, auditors = did[:TELLERS], did[TELLERS:-1], did[-1:]
        for name, group in (("Transfers", tellers), ("Locks", holders), ("Backups", auditors)):
            sums: Counter[str] = sum((Counter(each) for each in group), Counter())
            out.say(f"{name}: {', '.join(f'{number:,} {what}' for what, number in sums.items())}")
        out.say(f"Free after its holder was killed: {self._free_seconds:.1f} s; allowed: {FREE_SECONDS_MAX:g} s")
        wrong = [
            number
            for number, (teller, count) in enumerate(zip(tellers, self._counted, strict=True))
            if not teller["made"] <= count <= teller["made"] + teller["unknown"]
        ]
        for number in wrong:
            out.say(f"teller {number} has made {tellers[number]['made']} transfers, and {self._counted[number]} count")
        added, unknown = (sum(teller[what] for teller in tellers) for what in ("added", "unknown"))
        if not added <= self._shared <= added + unknown:
            out.say(f"the shared counter is {self._shared} after {added} additions and {unknown} unknown outcomes")
            return False
        if not auditors[0]["made"]:
            out.say("no backup was made")
            return False
        expected = FIRST_BALANCE * len(ACCOUNTS)
        if self._total != expected:
            out.say(f"all accounts together have {self._total}, and not {expected}")
        return not wrong and self._total == expected and self._free_seconds <= FREE_SECONDS_MAX


def _open_transactions(cluster: Cluster) -> int:
    """Return how many parts and decisions of transactions across partitions all servers have."""
    return sum((status or {}).get("transactions", 0) for status in cluster.statuses().values())


if __name__ == "__main__":
    run_case(Coordinate)
