"""Garbage at every port of real processes. `garbage` makes it."""

import argparse
import sys
import time
from collections.abc import Iterator

from madkv.local.cluster import ClusterError
from tools.common.entry_point import run_tool
from tools.common.transcript import Transcript
from tools.faults.case import Case, at_least_one, main
from tools.faults.figures import Calls
from tools.faults.mischief import Mischief

CALM_SECONDS_MAX = 5.0
SLOWDOWN_MAX, SLOWDOWN_SECONDS = 20.0, 0.1
"""The median time of a call may be this many times the usual one, and this much more."""
CALL_SECONDS_MAX = 10.0


class Storm(Case):
    """Send garbage to every port of a cluster while clients call it. They must notice little, and no process may end,
    take much memory, or log an error that it did not foresee."""

    command = "./justw fuzz::processes"
    verdict = "Garbage result: {}"
    partitions, clients = 1, 2
    memory_bytes_max = 160 << 20
    """What a process has at first, two messages on each connection, and what is parsed of them."""

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """How long."""
        parser.add_argument("--seconds", type=at_least_one, default=60, help="of garbage (default: %(default)s)")

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Measure calls before the garbage and next to it."""
        yield
        shape, seconds = mischief.cluster.shape, self.options.seconds
        doors = {
            "client": shape.servers,
            "manager": shape.managers,
            "peer": (*shape.server_p2ps, *(shape.manager_p2ps if len(shape.managers) > 1 else ())),
        }
        self.began_ns = time.monotonic_ns()
        mischief.wait(min(seconds, CALM_SECONDS_MAX))
        self.struck_ns = time.monotonic_ns()
        words = [f"{door}={address}" for door, addresses in doors.items() for address in addresses]
        said = mischief.run_program("tools.fuzzing.garbage", str(self.options.seed), str(seconds), *words)
        self.ended_ns = time.monotonic_ns()
        connections, closed = map(int, said.split())
        mischief.tell(f"{connections:,} connections with garbage; the nodes closed {closed:,} of them")
        if not closed:
            raise ClusterError("no node refused any garbage")

    def judge(self, mischief: Mischief, out: Transcript) -> bool:
        """Judge how long calls took."""
        before = Calls(mischief.run.history, self.began_ns, self.struck_ns)
        during = Calls(mischief.run.history, self.struck_ns, self.ended_ns)
        out.say(f"Before: {before}")
        out.say(f"During: {during}")
        is_quick = during.median <= SLOWDOWN_MAX * before.median + SLOWDOWN_SECONDS
        return is_quick and during.longest <= CALL_SECONDS_MAX


def storms(argv: list[str] | None = None) -> int:
    """Run the case with a server that has no replicas, and with a cluster that has; return the exit status."""
    words = sys.argv[1:] if argv is None else argv
    return main(Storm, ["rf=0", *words]) or main(Storm, words)


if __name__ == "__main__":
    run_tool(Storm.command, storms)
