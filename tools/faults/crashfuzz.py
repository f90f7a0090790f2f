"""Runs the fuzzer against a temporary cluster, killing and restarting some servers."""

import argparse
from collections.abc import Iterator

from madkv.errors import InvalidArgument
from madkv.model.node_id import NodeId
from madkv.model.topology import Topology
from tools.common.options import check_cluster, whole
from tools.course import fuzz
from tools.faults.case import NODES, Case, run_case
from tools.faults.nemesis import Nemesis

DOWN_SECONDS = 4.0
"""Time from the kill to the restart."""


def victims(text: str, shape: Topology) -> list[NodeId] | int:
    """Parse the nodes to kill, given as ids or as a count. Raises InvalidArgument."""
    if not text.isdigit():
        return [shape.node(name) for name in text.split(",")]
    most = shape.partitions if shape.rf is None else shape.rf // 2
    if not 1 <= int(text) <= most:
        raise InvalidArgument(f"the number of servers to kill must be 1 to {most}, not {text}")
    return int(text)


class CrashFuzz(Case):
    """Run the fuzzer against a temporary cluster. After a quarter of the calls, kill some servers and later restart
    them.
    """

    command = "crashfuzz"
    verdict = fuzz.VERDICT
    sizes = ()
    layouts = (NODES,)
    is_reported = True

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """Add the cluster size arguments, in the course project's terms."""
        parser.add_argument("project", choices=("p2", "p3"))
        parser.add_argument("count", type=whole, help="p2: servers; p3: replicas per partition")
        parser.add_argument("crash", nargs="?", help="number or ids of servers to kill (default: the largest minority)")
        parser.add_argument("--ops", type=whole, help="minimum calls per client")

    @classmethod
    def check(cls, parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
        """Derive the topology and the nodes to kill."""
        if options.project == "p2":
            options.partitions, options.rf = options.count, 0
        else:
            options.rf = options.count
        size = options.partitions, options.rf or None, options.managers if options.rf else 1
        check_cluster(parser, size[1], size[0], size[2])
        try:
            shape = Topology.local(range(1, 1 + Topology.ports_needed(*size)), *size)
            options.victims = victims(options.crash or str(max(1, (options.rf - 1) // 2)), shape)
        except InvalidArgument as error:
            parser.error(str(error))

    def act(self, nemesis: Nemesis) -> Iterator[None]:
        """Kill the victims once. A count selects partition 0's leader and then its followers in project 3, and the
        first servers in project 2.
        """
        yield
        cluster, nodes = nemesis.cluster, self.options.victims
        calls = self.options.clients * fuzz.calls_of(self.options)
        nemesis.report(f"servers will be killed after a quarter of {calls:,} calls")
        nemesis.wait_for_calls(calls // 4)
        if isinstance(nodes, int) and not self.options.rf:
            nodes = [NodeId(partition, None) for partition in range(nodes)]
        elif isinstance(nodes, int):
            leader = nemesis.leader("s0")
            nemesis.report(f"{leader} leads group s0")
            nodes = [leader, *(node for node in cluster.members_of("s0") if node != leader)][:nodes]

        def start() -> None:
            nemesis.wait(DOWN_SECONDS)
            for node in nodes:
                cluster.start(node)

        nemesis.fault("killed (SIGKILL)", nodes, lambda: cluster.kill(*nodes), start)
        nemesis.wait_for_calls(calls)


if __name__ == "__main__":
    run_case(CrashFuzz)
