"""Address changes in simulated clusters, with no other faults."""

from itertools import count

import attrs
import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tools.sim.cluster_simulation import ClusterSimulation
from tools.sim.nodes import API_PORT, Node

pytestmark = pytest.mark.slow


class MovedMachinesTest(SynchronousTestCase):
    """A leader whose new address clients do not know yet, and a cluster that restarts at new addresses."""

    def begin(self, replicas: int) -> Node:
        """Start a cluster with this replication factor, and return the leader of its first partition."""
        self.simulation = next(
            simulation
            for simulation in map(ClusterSimulation, count())
            if len(simulation.partitions[0].nodes) == replicas
        )
        self.group = self.simulation.partitions[0]
        for group in self.simulation.groups:
            for node in group.nodes:
                node.start()
        self.wait(lambda: bool(self.group.owned) and self.group.leader is not None)
        leader = self.group.leader
        assert isinstance(leader, Node)
        return leader

    def wait(self, holds: object, seconds: float = 20.0) -> None:
        self.simulation._until(holds, seconds, lambda: "not in time")  # type: ignore[arg-type]

    def move(self, node: Node) -> None:
        node.crash()
        node.move()
        node.start()

    def seconds_led(self, node: Node, seconds: float) -> float:
        """Run for this many seconds, and return how long the node was the leader."""
        led, before, ends = 0.0, self.simulation.world.now, self.simulation.world.now + seconds

        def is_over() -> bool:
            nonlocal led, before
            now = self.simulation.world.now
            led, before = led + (now - before if self.group.leader is node else 0.0), now
            return now >= ends

        self.wait(is_over, seconds + 1)
        return led

    @pytest.mark.gate
    def test_a_moved_leader_transfers_leadership_to_a_reachable_replica(self) -> None:
        node = self.begin(3)
        self.move(node)
        self.wait(lambda: self.group.leader not in (None, node))
        self.wait(lambda: node.replica is not None and node.replica.core.leader is not None)
        self.seconds_led(node, 2)  # Let it catch up.
        leader = self.group.leader
        assert isinstance(leader, Node)
        asked: list[Deferred[int]] = []
        leader.reactor.run(  # type: ignore[union-attr]
            lambda: asked.append(Deferred.fromCoroutine(leader.process.serving.host.transfer_leader(node.number)))
        )
        self.wait(lambda: self.group.leader is node)
        self.assertLess(self.seconds_led(node, 20), 2)
        self.assertIsNotNone(self.group.leader)
        self.successResultOf(asked[0])

    def call(self, count: int) -> None:
        """Have each client make some calls."""
        loops = self.simulation.loops
        for loop in loops:
            loop.wanted += count
            loop.resume()
        self.wait(lambda: all(loop.is_done for loop in loops), 60)

    @pytest.mark.gate
    def test_clients_find_servers_after_a_restart_at_new_addresses(self) -> None:
        """The managers restart with the new addresses in --servers, while the clients keep running."""
        for replicas in (1, 3):
            self.begin(replicas)
            self.call(5)
            nodes = [node for group in self.simulation.groups for node in group.nodes]
            for node in nodes:
                node.crash()
            servers = [node for group in self.simulation.partitions for node in group.nodes]
            for node in servers:
                node.move()
            managers = self.simulation.managers
            managers._settings = attrs.evolve(
                managers._settings, servers=tuple((node.host, API_PORT) for node in servers)
            )
            for node in nodes:
                node.start()
            self.call(5)
            self.assertEqual(self.simulation.errors, [])

    @pytest.mark.gate
    def test_a_moved_sole_replica_stays_leader(self) -> None:
        node = self.begin(1)
        self.move(node)
        self.wait(lambda: self.group.leader is node)
        self.assertGreater(self.seconds_led(node, 20), 19)

    @pytest.mark.gate
    def test_a_moved_leader_stays_if_no_replica_is_reachable(self) -> None:
        self.begin(3)
        for node in self.group.nodes:
            self.move(node)
        self.wait(lambda: self.group.leader is not None)
        self.seconds_led(node, 3)
        leader = self.group.leader
        assert isinstance(leader, Node)
        self.assertGreater(self.seconds_led(leader, 20), 19)
