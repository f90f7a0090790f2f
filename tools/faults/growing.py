"""Repeatedly adds, kills and removes machines under client load."""

import argparse
import math
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from madkv.model.node_id import NodeId
from tools.common.transcript import Transcript
from tools.faults.case import Case, run_case
from tools.faults.figures import Calls, Fault
from tools.faults.nemesis import Nemesis
from tools.harness.machines import Machines
from tools.harness.store import Store
from tools.recipes import certificates

MACHINES = 5
CALL_SECONDS_MAX = 2.0
GAP_SECONDS = 1.0
"""The pause between membership changes."""


class Growing(Case):
    """Grow a cluster from one machine to three. Then repeatedly grow it to five, kill two machines and remove them.
    Client latency must stay bounded.
    """

    command = "./justw chaos::grow"
    verdict = "Growing result: {}"
    partitions, rf = 1, MACHINES
    sizes = ("clients",)

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """Add the duration option."""
        parser.add_argument("--seconds", type=float, default=60.0, help="minimum duration (default: %(default)g)")

    @classmethod
    def check(cls, parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
        """Require a non-negative, finite duration."""
        if not 0 <= options.seconds < math.inf:
            parser.error(f"seconds must be at least 0, not {options.seconds:g}")

    def cluster(self, root: Path) -> AbstractContextManager[Store]:
        """Return a cluster that starts with one machine."""
        self.store = Machines(root, MACHINES, certificates.tls_enabled(self.options))
        return self.store

    def act(self, nemesis: Nemesis) -> Iterator[None]:
        """Add, kill and remove machines until the deadline."""
        store, rng, self.longest = self.store, random.Random(self.options.seed), 0.0
        deadline = time.monotonic() + self.options.seconds

        def change(what: str, machines: Sequence[NodeId], do: Callable[[NodeId], object], survives: int) -> None:
            """Apply `do` to each machine, and wait until the cluster tolerates `survives` failures."""
            nemesis.report(f"{what}: {', '.join(map(str, machines))}")
            began_ns = time.monotonic_ns()
            for machine in machines:
                do(machine)
            done_ns = time.monotonic_ns()
            nemesis.wait_until(lambda: store.survives(survives), f"a fault tolerance of {survives}")
            nemesis.faults.append(Fault(what, tuple(machines), began_ns, done_ns, time.monotonic_ns()))
            nemesis.wait(GAP_SECONDS)
            nemesis.wait_for_each_client(self.options.clients)  # A call lets a client discover the new machines.
            calls = Calls(nemesis.run.history, began_ns, time.monotonic_ns())
            nemesis.report(f"meanwhile: {calls}")
            self.longest = max(self.longest, calls.longest)

        yield
        nemesis.wait_for_progress()
        change("joined", store.machines[1:3], store.start, 1)
        while True:
            change("joined", [each for each in store.machines if not store.is_running(each)], store.start, 2)
            leader = nemesis.leader("s0")
            lost = [leader, rng.choice([machine for machine in store.machines if machine != leader])]
            change("killed, including the leader", lost, store.kill, 0)
            change("removed", lost, store.remove, 1)
            if time.monotonic() >= deadline:
                return
            yield

    def judge(self, nemesis: Nemesis, out: Transcript) -> bool:
        """Check the maximum latency."""
        out.say(f"The slowest call took {1000 * self.longest:.0f} ms; allowed: {1000 * CALL_SECONDS_MAX:.0f}")
        return self.judge_time(self.longest <= CALL_SECONDS_MAX, out)


if __name__ == "__main__":
    run_case(Growing)
