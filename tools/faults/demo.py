"""The demo: a cluster grows from one machine to three under client load, and survives the loss of the first."""

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

from tools.faults.case import Case, run_case
from tools.faults.figures import Calls
from tools.faults.nemesis import Nemesis
from tools.harness.machines import Machines
from tools.harness.store import Store
from tools.recipes import certificates

SECONDS = 2.0
"""How long clients run before the cluster grows, and again after the kill."""


class Demo(Case):
    """Grow a cluster from one machine to three under client load, kill the first machine, and check every response."""

    command = "./justw demo"
    verdict = "Demo result: {}"
    partitions, sizes = 1, ()
    prints_details = False

    def cluster(self, root: Path) -> AbstractContextManager[Store]:
        """Return a cluster that starts with one machine."""
        return Machines(root, 3, certificates.tls_enabled(self.options))

    def act(self, nemesis: Nemesis) -> Iterator[None]:
        """Add two machines, then kill the first."""
        store = nemesis.cluster
        assert isinstance(store, Machines)
        yield
        nemesis.report(f"{self.clients} clients read and write the same keys")
        nemesis.report("every answer is recorded, to check that no write is lost and no read is stale")
        nemesis.wait(SECONDS)
        first, *others = store.machines
        for machine in others:
            nemesis.report(f"another machine joins: {store.user_command(machine)}")
            store.start(machine)
        nemesis.wait_until(lambda: store.survives(1), "all data to be replicated")
        nemesis.wait_for_each_client(self.clients)  # A client discovers the new machines on its next call.
        nemesis.report("all data is replicated; killing the first machine (kill -9)")
        killed_ns = time.monotonic_ns()
        store.kill(first)
        nemesis.wait(SECONDS)
        longest = Calls(nemesis.run.history, killed_ns, time.monotonic_ns()).longest
        nemesis.report(f"the clients continue; the longest wait was {longest:.1f} s")


if __name__ == "__main__":
    run_case(Demo)
