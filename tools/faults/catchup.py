"""A follower that catches up by a snapshot."""

import argparse
import time
from collections.abc import Iterator
from typing import Any

from madkv.limits import LOG_BYTES_KEPT, LOG_ENTRIES_KEPT, MIB
from madkv.local.cluster import ClusterError
from madkv.topology import NodeId
from tools.common.options import whole
from tools.common.transcript import Transcript
from tools.faults.case import Case, run_case
from tools.faults.figures import Calls
from tools.faults.mischief import Mischief

WRITES = LOG_ENTRIES_KEPT + 50_000
"""More than the log keeps: else the leader would send entries."""
CALM_SECONDS = 10.0
"""For which calls are measured before the follower comes back."""
CATCH_UP_SECONDS_MAX = 600.0
PAUSE_SECONDS_MAX, SLOWDOWN_MAX = 0.2, 2.0
"""How long a call may take while the follower catches up: so long, or so many times the slowest call before. The
second counts on a busy machine.
"""


class CatchUp(Case):
    """Stop a follower, write more than the log keeps, and start the follower again. While it catches up by a snapshot,
    no call may take long."""

    command = "./justw chaos::catchup"
    verdict = "Catch-up result: {}"
    partitions, managers, clients = 1, 1, 4
    sizes = ("rf", "clients")
    replicas_min = 3

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """How much to write."""
        parser.add_argument("--writes", type=whole, default=WRITES, help="default: %(default)s")
        parser.add_argument("--value-bytes", type=whole, default=100, help="default: %(default)s")

    @classmethod
    def check(cls, parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
        """Refuse less than the log keeps."""
        if not 10 <= options.value_bytes <= MIB:
            parser.error(f"value-bytes must be 10 to {MIB}, not {options.value_bytes}")
        if options.writes < LOG_ENTRIES_KEPT and options.writes * options.value_bytes < LOG_BYTES_KEPT:
            parser.error(
                f"the log keeps so much: make {LOG_ENTRIES_KEPT:,} writes, or {LOG_BYTES_KEPT // MIB} MiB of them"
            )

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Measure calls without the follower, and while it catches up."""
        yield
        cluster = mischief.cluster
        leader = mischief.leader("s0")
        follower = next(node for node in cluster.shape.nodes("s0") if node != leader)
        last = _status(mischief, follower)["last"]
        cluster.kill(follower)
        writes, size = self.options.writes, self.options.value_bytes
        mischief.tell(f"{follower} is killed; {writes:,} writes of {size} bytes follow")
        began = time.monotonic()
        mischief.run_program("tools.faults.filling", cluster.address, str(writes), str(size))
        mischief.tell(f"written, {writes / (time.monotonic() - began):,.0f} per second")
        if mischief.leader("s0") != leader:
            raise ClusterError("another replica leads by now, so these figures would say nothing about a snapshot")
        if _status(mischief, leader)["first"] <= last + 1:
            raise ClusterError("the log still holds all that the follower lacks: make more writes, or longer ones")
        self._calm_ns = time.monotonic_ns()
        mischief.wait(CALM_SECONDS)
        mischief.fault("far behind", [follower], lambda: cluster.start(follower), lambda: None, CATCH_UP_SECONDS_MAX)

    def judge(self, mischief: Mischief, out: Transcript) -> bool:
        """Judge the slowest call."""
        (fault,) = mischief.faults
        before = Calls(mischief.run.history, self._calm_ns, fault.began_ns)
        during = Calls(mischief.run.history, fault.began_ns, fault.recovered_ns)
        allowed = max(PAUSE_SECONDS_MAX, SLOWDOWN_MAX * before.longest)
        out.say(f"Before: {before}")
        out.say(f"While it caught up: {during}; allowed: {1000 * allowed:.0f}")
        return during.longest <= allowed


def _status(mischief: Mischief, node: NodeId) -> dict[str, Any]:
    status = mischief.cluster.statuses([node])[node]
    if status is None:
        raise ClusterError(f"{node} does not answer\n{mischief.cluster.log_tail(node)}")
    return status


if __name__ == "__main__":
    run_case(CatchUp)
