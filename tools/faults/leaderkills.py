"""The leader of a partition killed again and again."""

import argparse
import statistics
from collections.abc import Iterator, Sequence

from tools.common.transcript import Transcript
from tools.faults.case import Case, at_least_one, run_case
from tools.faults.mischief import Mischief

GROUP = "s0"
MEDIAN_SECONDS_MAX = 1.5
PAUSE_SECONDS_MAX = 3.0


class LeaderKills(Case):
    """Kill the leader of a partition again and again, and measure for how long no write is acknowledged."""

    command = "./justw cluster::leaderkills"
    verdict = "Leader kills result: {}"
    partitions, clients = 1, 2
    sizes = ("rf",)
    replicas_min = 3

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """How often."""
        parser.add_argument("--count", type=at_least_one, default=100, help="how many to kill (default: %(default)s)")

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Start a leader again once another one serves."""
        for _ in range(self.options.count):
            yield
            _kill_the_leader(mischief)

    def judge(self, mischief: Mischief, out: Transcript) -> bool:
        """Judge the pauses."""
        return judge([fault.pause_seconds for fault in mischief.faults], out)


def _kill_the_leader(mischief: Mischief) -> None:
    mischief.let_them_call()
    cluster, leader = mischief.cluster, mischief.leader(GROUP)

    def start() -> None:
        mischief.let_them_call()
        cluster.start(leader)

    mischief.fault("killed, a leader", [leader], lambda: cluster.kill(leader), start)


def judge(pauses: Sequence[float], out: Transcript) -> bool:
    """Report the pauses; return whether they are within their bounds. A single one has no median."""
    median, longest = statistics.median(pauses), max(pauses)
    out.say(f"Without writes, in seconds: least {min(pauses):.2f}, median {median:.2f}, most {longest:.2f}")
    out.say(f"Allowed: median {MEDIAN_SECONDS_MAX:g}, most {PAUSE_SECONDS_MAX:g}")
    return longest <= PAUSE_SECONDS_MAX and (len(pauses) == 1 or median <= MEDIAN_SECONDS_MAX)


if __name__ == "__main__":
    run_case(LeaderKills)
