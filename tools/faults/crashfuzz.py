"""The fuzzer with a cluster of its own, some of whose servers are killed and started again."""

import argparse
from collections.abc import Iterator

from madkv.errors import InvalidArgument
from madkv.topology import NodeId, Topology
from tools.common.options import check_cluster, whole
from tools.course import fuzz
from tools.faults.case import Case, run_case
from tools.faults.mischief import Mischief

DOWN_SECONDS = 4.0
"""From the kill to the start."""


def victims(text: str, shape: Topology) -> list[NodeId] | int:
    """Read which nodes to kill: some by their ids, or a number of them. Raises InvalidArgument."""
    if not text.isdigit():
        return [shape.node(name) for name in text.split(",")]
    most = shape.partitions if shape.rf is None else shape.rf // 2
    if not 1 <= int(text) <= most:
        raise InvalidArgument(f"{text} servers cannot be killed here, but 1 to {most}")
    return int(text)


class CrashFuzz(Case):
    """Run the fuzzer on a cluster of its own. Once a quarter of the calls are answered, kill some servers, and start
    them again later."""

    command = "crashfuzz"
    verdict = fuzz.VERDICT
    sizes = ()

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """The size of the cluster as the course project names it."""
        parser.add_argument("project", choices=("p2", "p3"))
        parser.add_argument("count", type=whole, help="p2: servers; p3: replicas of each partition")
        parser.add_argument(
            "crash", nargs="?", help="how many to kill, or their ids (default: as many as the others can do without)"
        )
        parser.add_argument("--ops", type=whole, help="calls of each client, at least")

    @classmethod
    def check(cls, parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
        """Work out the shape, and which nodes to kill."""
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

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Kill them once. By number they are, in project 3, the leader of partition 0 and followers; else the first."""
        yield
        cluster, nodes = mischief.cluster, self.options.victims
        calls = self.options.clients * fuzz.calls_of(self.options)
        mischief.tell(f"some servers are killed after a quarter of {calls:,} calls")
        mischief.wait_for_calls(calls // 4)
        if isinstance(nodes, int) and cluster.shape.rf is None:
            nodes = [NodeId(partition, None) for partition in range(nodes)]
        elif isinstance(nodes, int):
            leader = mischief.leader("s0")
            nodes = [leader, *(node for node in cluster.shape.nodes("s0") if node != leader)][:nodes]

        def start() -> None:
            mischief.wait(DOWN_SECONDS)
            for node in nodes:
                cluster.start(node)

        mischief.fault("killed (SIGKILL)", nodes, lambda: cluster.kill(*nodes), start)
        mischief.wait_for_calls(calls)


if __name__ == "__main__":
    run_case(CrashFuzz)
