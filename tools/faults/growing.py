"""A store that grows and loses machines, again and again."""

import argparse
import math
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from madkv.topology import NodeId
from tools.common.transcript import Transcript
from tools.faults.case import Case, run_case
from tools.faults.figures import Calls, Fault
from tools.faults.mischief import Mischief
from tools.harness.cluster import Cluster
from tools.harness.machines import Machines
from tools.recipes import certificates

MACHINES = 5
CALL_SECONDS_MAX = 2.0
CALM_SECONDS = 1.0
"""Between two changes."""


class Growing(Case):
    """Let a store grow from one machine to three, then to five, kill two of them and remove these, again and again,
    while clients call it. No call may take long."""

    command = "./justw chaos::grow"
    verdict = "Growing result: {}"
    partitions, rf, managers = 1, MACHINES, MACHINES
    sizes = ("clients",)

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """How long."""
        parser.add_argument("--seconds", type=float, default=60.0, help="at least (default: %(default)g)")

    @classmethod
    def check(cls, parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
        """There must be some time."""
        if not 0 <= options.seconds < math.inf:
            parser.error(f"seconds must be at least 0, not {options.seconds:g}")

    def cluster(self, root: Path) -> AbstractContextManager[Cluster]:
        """Return a store on one machine."""
        self.store = Machines(root, MACHINES, certificates.are_wanted(self.options))
        return self.store

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Do what the description says until the time is up."""
        store, chance, self.longest = self.store, random.Random(self.options.seed), 0.0
        ends = time.monotonic() + self.options.seconds

        def change(what: str, machines: Sequence[NodeId], do: Callable[[NodeId], object], survives: int) -> None:
            """Do something to machines, and wait until the store survives the loss of so many."""
            mischief.tell(f"{what}: {', '.join(map(str, machines))}")
            began_ns = time.monotonic_ns()
            for machine in machines:
                do(machine)
            done_ns = time.monotonic_ns()
            mischief.wait_until(lambda: store.survives(survives), f"a store that survives the loss of {survives}")
            mischief.faults.append(Fault(what, tuple(machines), began_ns, done_ns, time.monotonic_ns()))
            mischief.wait(CALM_SECONDS)
            mischief.let_each_call(self.options.clients)  # By this, a client learns where new machines are.
            calls = Calls(mischief.run.history, began_ns, time.monotonic_ns())
            mischief.tell(f"meanwhile: {calls}")
            self.longest = max(self.longest, calls.longest)

        yield
        mischief.let_them_call()
        change("joined", store.machines[1:3], store.start, 1)
        while True:
            change("joined", [each for each in store.machines if not store.is_running(each)], store.start, 2)
            mischief.wait_until(lambda: store.leading() is not None, "a leader")
            leader = store.leading() or store.machines[0]
            lost = [leader, chance.choice([machine for machine in store.machines if machine != leader])]
            change("killed, with the leader", lost, store.kill, 0)
            change("removed", lost, store.remove, 1)
            if time.monotonic() >= ends:
                return
            yield

    def judge(self, mischief: Mischief, out: Transcript) -> bool:
        """Judge the slowest call."""
        out.say(f"The slowest call took {1000 * self.longest:.0f} ms; allowed: {1000 * CALL_SECONDS_MAX:.0f}")
        return self.longest <= CALL_SECONDS_MAX


if __name__ == "__main__":
    run_case(Growing)
