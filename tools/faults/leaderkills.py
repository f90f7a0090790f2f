"""Measures failover time by repeatedly killing a partition's leader."""

import argparse
import statistics
from collections.abc import Iterator, Sequence

from tools.common.transcript import Transcript
from tools.faults.case import NODES, Case, at_least_one, run_case
from tools.faults.nemesis import Nemesis

GROUP = "s0"
MEDIAN_SECONDS_MAX = 1.5
PAUSE_SECONDS_MAX = 3.0


class LeaderKills(Case):
    """Repeatedly kill a partition's leader, and measure how long writes are unavailable."""

    command = "./justw cluster::leaderkills"
    verdict = "Leader kills result: {}"
    partitions, clients = 1, 2
    sizes = ("rf",)
    layouts = (NODES,)
    replicas_min = 3

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """Add the option for the number of kills."""
        parser.add_argument("--count", type=at_least_one, default=100, help="number of kills (default: %(default)s)")

    def act(self, nemesis: Nemesis) -> Iterator[None]:
        """Kill each leader, and restart it once its successor is serving."""
        for _ in range(self.options.count):
            yield
            _kill_leader(nemesis)

    def judge(self, nemesis: Nemesis, out: Transcript) -> bool:
        """Check the failover times."""
        return self.judge_time(judge([fault.pause_seconds for fault in nemesis.faults], out), out)


def _kill_leader(nemesis: Nemesis) -> None:
    nemesis.wait_for_progress()
    cluster, leader = nemesis.cluster, nemesis.leader(GROUP)

    def start() -> None:
        nemesis.wait_for_progress()
        cluster.start(leader)

    nemesis.fault("killed, leader", [leader], lambda: cluster.kill(leader), start)


def judge(pauses: Sequence[float], out: Transcript) -> bool:
    """Report the write gaps, and return whether they are within bounds. A single gap is exempt from the median
    bound.
    """
    median, longest = statistics.median(pauses), max(pauses)
    out.say(f"Write unavailability in seconds: min {min(pauses):.2f}, median {median:.2f}, max {longest:.2f}")
    out.say(f"Allowed: median {MEDIAN_SECONDS_MAX:g}, max {PAUSE_SECONDS_MAX:g}")
    return longest <= PAUSE_SECONDS_MAX and (len(pauses) == 1 or median <= MEDIAN_SECONDS_MAX)


if __name__ == "__main__":
    run_case(LeaderKills)
