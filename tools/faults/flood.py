"""Far too many connections and requests."""

import argparse
import json
import resource
import time
from collections.abc import Iterator

from madkv.limits import CONNECTIONS_MAX, FILES_RESERVED
from tools.common.entry_point import need_linux
from tools.common.transcript import Transcript
from tools.faults.case import Case, at_least_one, run_case
from tools.faults.figures import Calls
from tools.faults.flooding import Counts
from tools.faults.mischief import Mischief

CALM_SECONDS = 10.0
SHARE_MIN = 0.5
"""Of the clients' rate before the flood: what they must reach during it."""


def idle_possible(wanted: int) -> int:
    """Return how many idle connections a process may have here, and the server takes."""
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    room = CONNECTIONS_MAX if files == resource.RLIM_INFINITY else min(CONNECTIONS_MAX, files - FILES_RESERVED)
    return max(1, min(wanted, room * 5 // 6))


class Flood(Case):
    """Open thousands of connections to a leader: idle ones, and others that flood it with the longest values, read no
    answers, hold partial messages or say nothing. Meanwhile ten other clients must reach half of their usual rate."""

    command = "./justw chaos::flood"
    verdict = "Flood result: {}"
    partitions, clients = 1, 10
    sizes = ("rf",)
    replicas_min = 3
    has_tls = False

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """How much."""
        parser.add_argument("--seconds", type=at_least_one, default=30, help="of the flood (default: %(default)s)")
        parser.add_argument("--idle", type=at_least_one, default=10_000, help="idle connections (default: %(default)s)")
        parser.add_argument(
            "--half", type=at_least_one, default=500, help="connections with a partial message (default: %(default)s)"
        )

    @classmethod
    def check(cls, parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
        """As many managers as replicas."""
        need_linux(parser.prog, "epoll")
        options.managers = options.rf

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Measure calls before the flood and during it."""
        yield
        options, shape = self.options, mischief.cluster.shape
        leader, idle = mischief.leader("s0"), idle_possible(options.idle)
        began_ns = time.monotonic_ns()
        mischief.wait(CALM_SECONDS)
        terms = mischief.terms()
        self.calm = Calls(mischief.run.history, began_ns, time.monotonic_ns())
        few = f" (not {options.idle:,}: this machine allows a process no more files)" if idle < options.idle else ""
        mischief.tell(f"{idle:,} idle connections{few} to {leader}, which leads, and then the flood")
        said = mischief.run_program(
            "tools.faults.flooding",
            f"server={shape.address(leader)}",
            f"p2p={','.join([*shape.server_p2ps, *shape.manager_p2ps])}",
            f"idle={idle}",
            f"half={options.half}",
            f"seconds={options.seconds}",
        )
        self.counts = Counts(**json.loads(said.splitlines()[-1]))
        self.flooded = Calls(mischief.run.history, self.counts.began_ns, self.counts.ended_ns)
        self.elected = mischief.elections(terms)

    def judge(self, mischief: Mischief, out: Transcript) -> bool:
        """Judge the clients' rate, and whether anybody else was disturbed."""
        counts, share = self.counts, self.flooded.rate / self.calm.rate
        out.say(f"Idle connections: {counts.idle:,}, of which {counts.idle_closed:,} were closed")
        out.say(f"Flood: {counts.puts:,} values of 1 MiB stored, {counts.puts_refused:,} refused")
        out.say(f"Closed for a partial message, a flood or unread answers: {counts.closed:,}")
        out.say(f"Silent connections: {counts.storm:,}, of which {counts.storm_closed:,} were closed")
        out.say(f"The other clients before: {self.calm}")
        out.say(f"The other clients during it: {self.flooded}")
        out.say(f"Their share: {share:.2f} of before; at least {SHARE_MIN:g} is required")
        out.say(f"Terms: {', '.join(self.elected) or 'none changed'}")
        return share >= SHARE_MIN and not self.elected and not counts.idle_closed


if __name__ == "__main__":
    run_case(Flood)
