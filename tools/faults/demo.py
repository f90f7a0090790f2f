"""A demonstration: a store grows from one machine to three while clients call it, and the first machine is killed."""

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from tools.faults.case import Case, run_case
from tools.faults.figures import Calls
from tools.faults.mischief import Mischief
from tools.harness.cluster import Cluster
from tools.harness.machines import Machines
from tools.recipes import certificates

SECONDS = 2.0
"""For which clients call before the store grows, and again after the kill."""


class Demo(Case):
    """Let a store grow from one machine to three while clients call it, kill the first machine, and check every
    answer."""

    command = "./justw demo"
    verdict = "Demo result: {}"
    partitions, sizes = 1, ()

    def cluster(self, root: Path) -> AbstractContextManager[Cluster]:
        """Return a store on one machine."""
        return Machines(root, 3, certificates.are_wanted(self.options))

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Do what the description says."""
        store = mischief.cluster
        assert isinstance(store, Machines)
        yield
        mischief.wait(SECONDS)
        first, *others = store.machines
        for machine in others:
            mischief.tell(f"another machine joins: {store.told(machine)}")
            store.start(machine)
        mischief.wait_until(lambda: store.survives(1), "the copies of all data")
        mischief.let_each_call(self.clients)  # By its next call, a client learns where the other machines are.
        mischief.tell("each machine has all data; the first one is killed (kill -9)")
        killed_ns = time.monotonic_ns()
        store.kill(first)
        mischief.wait(SECONDS)
        longest = Calls(mischief.run.history, killed_ns, time.monotonic_ns()).longest
        mischief.tell(f"the clients go on; the longest wait was {longest:.1f} s")


if __name__ == "__main__":
    run_case(Demo)
