"""One random fault after another."""

import argparse
import math
import random
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

from madkv.local.cluster import ClusterError
from madkv.topology import NodeId
from tools.faults.case import Case, run_case
from tools.faults.mischief import Mischief
from tools.harness import network
from tools.harness.cluster import Cluster
from tools.harness.network import Network, NetworkedCluster

OUT_SECONDS = (0.2, 4.0)
"""How long a fault lasts."""
CALM_SECONDS = (0.5, 2.0)
"""Between the end of one fault and the next one."""

Change = Callable[[NodeId], object]


class Chaos(Case):
    """Do one random fault after another to a cluster: kill, stop, end or disconnect nodes, lose their disks; one node,
    a minority of each group, a whole group, or all. After each, the cluster must recover within a minute."""

    command = "./justw chaos::run"
    verdict = "Chaos result: {}"

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """How long, and whether nodes can be disconnected."""
        parser.add_argument("--seconds", type=float, default=60.0, help="default: %(default)g")
        parser.add_argument(
            "--network",
            choices=("yes", "no"),
            help="give each node a network of its own, and cut it (default: where this machine allows it)",
        )

    @classmethod
    def check(cls, parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
        """There must be some time."""
        if not 0 < options.seconds < math.inf:
            parser.error(f"seconds must be more than 0, not {options.seconds:g}")

    def __init__(self, options: argparse.Namespace) -> None:
        """Enter a network namespace, if that is possible."""
        super().__init__(options)
        self._network: Network | None = None
        if options.network is None:
            options.network = "yes" if network.is_entered() or network.is_possible() else "no"
        if options.network == "yes":
            network.enter()

    def cluster(self, root: Path) -> AbstractContextManager[Cluster]:
        """Give the cluster a network."""
        cluster = super().cluster(root)
        if self.options.network == "no":
            return cluster
        assert isinstance(cluster, Cluster)
        self._network = Network(cluster.shape.nodes())
        return NetworkedCluster(cluster.shape, root, self._network, cluster.tls)

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Draw and do faults until the time is up."""
        chance = random.Random(self.options.seed)
        faults = self._faults(mischief, chance)
        ends = time.monotonic() + self.options.seconds
        while time.monotonic() < ends:
            yield
            chance.choice(faults)()
            mischief.wait(chance.uniform(*CALM_SECONDS))

    def _faults(self, mischief: Mischief, chance: random.Random) -> list[Callable[[], None]]:
        cluster, shape = mischief.cluster, mischief.cluster.shape
        replicated = [group for group in shape.groups if len(shape.nodes(group)) > 1]

        def one() -> list[NodeId]:
            return [chance.choice(shape.nodes())]

        def leader() -> list[NodeId]:
            return [mischief.leader(chance.choice(shape.groups))]

        def group() -> list[NodeId]:
            return shape.nodes(chance.choice(shape.groups))

        def minorities() -> list[NodeId]:
            return [
                node
                for each in shape.groups
                for node in chance.sample(shape.nodes(each), (len(shape.nodes(each)) - 1) // 2)
            ]

        def replica() -> list[NodeId]:
            return [chance.choice(shape.nodes(chance.choice(replicated)))]

        def fault(what: str, choose: Callable[[], list[NodeId]], strike: Callable[..., object], heal: Change) -> None:
            nodes = choose()

            def heal_later() -> None:
                mischief.wait(chance.uniform(*OUT_SECONDS))
                for node in nodes:
                    heal(node)

            mischief.fault(what, nodes, lambda: strike(*nodes), heal_later)

        def end(node: NodeId) -> None:
            if not cluster.terminate(node):
                raise ClusterError(f"{node} did not end when it was asked to")

        def lose_disk(node: NodeId) -> None:
            cluster.kill(node)
            cluster.wipe(node)

        def replace_disk(node: NodeId) -> None:
            # Refused for as long as another disk of the group is being replaced.
            mischief.wait_until(lambda: cluster.replace_disk(node) is None, f"the replacement of {node}'s disk")
            cluster.start(node)

        kinds: list[tuple[str, Callable[[], list[NodeId]], Callable[..., object], Change]] = [
            ("killed", one, cluster.kill, cluster.start),
            ("killed, a leader", leader, cluster.kill, cluster.start),
            ("killed, a leader", leader, cluster.kill, cluster.start),
            ("stopped (SIGSTOP)", one, cluster.pause, cluster.resume),
            ("stopped (SIGSTOP), a leader", leader, cluster.pause, cluster.resume),
            ("asked to end, a leader", leader, end, cluster.start),
            ("killed, a whole group", group, cluster.kill, cluster.start),
            ("killed, everything", shape.nodes, cluster.kill, cluster.start),
        ]
        if shape.rf and shape.rf > 1:
            kinds.append(("killed, a minority of each group", minorities, cluster.kill, cluster.start))
            kinds.append(("disk lost", replica, lose_disk, replace_disk))
        if cables := self._network:
            for choose, whose in ((one, ""), (leader, ", a leader")):
                kinds.append((f"disconnected{whose}", choose, cables.pull, cables.plug))
                kinds.append((f"hears and is not heard{whose}", choose, cables.silence, cables.unsilence))
        return [partial(fault, *kind) for kind in kinds]


if __name__ == "__main__":
    run_case(Chaos)
