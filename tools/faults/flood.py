"""Tests admission control and backpressure under a flood of connections and requests."""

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
from tools.faults.nemesis import Nemesis

BASELINE_SECONDS_MAX = 10.0
THROUGHPUT_RATIO_MIN = 0.5
"""The fraction of their baseline throughput that clients must keep during the flood."""


def idle_possible(wanted: int) -> int:
    """Cap the number of idle connections to fit the open file limit and the server's connection limit."""
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    capacity = CONNECTIONS_MAX if files == resource.RLIM_INFINITY else min(CONNECTIONS_MAX, files - FILES_RESERVED)
    return max(1, min(wanted, capacity * 5 // 6))


class Flood(Case):
    """Open thousands of connections to a leader. Most stay idle; others send maximum-size values, never read responses,
    hold partial messages or send nothing. Ten regular clients must keep half of their baseline throughput.
    """

    command = "./justw chaos::flood"
    verdict = "Flood result: {}"
    partitions, clients = 1, 10
    sizes = ("rf",)
    replicas_min = 3
    has_tls = False

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """Add options for the flood's duration and size."""
        parser.add_argument("--seconds", type=at_least_one, default=30, help="duration (default: %(default)s)")
        parser.add_argument("--idle", type=at_least_one, default=10_000, help="idle connections (default: %(default)s)")
        parser.add_argument(
            "--half", type=at_least_one, default=500, help="connections with a partial message (default: %(default)s)"
        )

    @classmethod
    def check(cls, parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
        """Require Linux."""
        need_linux(parser.prog, "epoll")

    def act(self, nemesis: Nemesis) -> Iterator[None]:
        """Measure throughput before and during the flood."""
        yield
        options, store = self.options, nemesis.cluster
        leader, idle = nemesis.leader("s0"), idle_possible(options.idle)
        began_ns = time.monotonic_ns()
        nemesis.wait(min(options.seconds, BASELINE_SECONDS_MAX))
        nemesis.wait_for_each_client(options.clients)  # On a busy host, a short baseline may have no call yet.
        terms = nemesis.terms()
        self.baseline = Calls(nemesis.run.history, began_ns, time.monotonic_ns())
        note = f" (not {options.idle:,}: capped by the open file limit)" if idle < options.idle else ""
        nemesis.report(f"opening {idle:,} idle connections{note} to the leader {leader}, then flooding it")
        output = nemesis.run_program(
            "tools.faults.flooding",
            f"server={store.address_of(leader)}",
            f"machines={store.address}",
            f"idle={idle}",
            f"half={options.half}",
            f"seconds={options.seconds}",
        )
        self.counts = Counts(**json.loads(output.splitlines()[-1]))
        self.flooded = Calls(nemesis.run.history, self.counts.began_ns, self.counts.ended_ns)
        self.elected = nemesis.elections(terms)

    def judge(self, nemesis: Nemesis, out: Transcript) -> bool:
        """Check the clients' throughput, and that the flood caused no election and closed no idle connection."""
        counts, ratio = self.counts, self.flooded.rate / self.baseline.rate
        out.say(f"Idle connections: {counts.idle:,}, of which {counts.idle_closed:,} were closed")
        out.say(f"Flood: {counts.puts:,} values of 1 MiB stored, {counts.puts_refused:,} refused")
        out.say(f"Closed for a partial message, a flood or unread answers: {counts.closed:,}")
        out.say(f"Silent connections: {counts.silent:,}, of which {counts.silent_closed:,} were closed")
        out.say(f"Regular clients before: {self.baseline}")
        out.say(f"Regular clients during the flood: {self.flooded}")
        out.say(f"Throughput: {ratio:.2f} of the baseline; at least {THROUGHPUT_RATIO_MIN:g} is required")
        out.say(f"Terms: {', '.join(self.elected) or 'none changed'}")
        # An election means that heartbeats were late, so it counts as a missed time bound.
        return self.judge_time(ratio >= THROUGHPUT_RATIO_MIN and not self.elected, out) and not counts.idle_closed


if __name__ == "__main__":
    run_case(Flood)
