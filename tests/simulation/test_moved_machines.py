"""Machines of simulated clusters get new addresses, in good weather."""

from itertools import count

import attrs
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tools.sim.cluster_simulation import ClusterSimulation
from tools.sim.nodes import API_PORT, Node


class MovedMachinesTest(SynchronousTestCase):
    """What becomes of a leader whose new address clients are not told yet, and of a cluster that starts elsewhere."""

    def begin(self, replicas: int) -> Node:
        """A cluster at work; the leader of its first partition, of so many replicas."""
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
        """For how long of the next seconds a node leads."""
        led, before, ends = 0.0, self.simulation.world.now, self.simulation.world.now + seconds

        def is_over() -> bool:
            nonlocal led, before
            now = self.simulation.world.now
            led, before = led + (now - before if self.group.leader is node else 0.0), now
            return now >= ends

        self.wait(is_over, seconds + 1)
        return led

    def test_it_hands_over_to_one_that_clients_find(self) -> None:
        node = self.begin(3)
        self.move(node)
        self.wait(lambda: self.group.leader not in (None, node))
        self.wait(lambda: node.replica is not None and node.replica.core.leader is not None)
        self.seconds_led(node, 2)  # It catches up.
        leader = self.group.leader
        assert isinstance(leader, Node)
        asked: list[Deferred[int]] = []
        leader.reactor.run(  # type: ignore[union-attr]
            lambda: asked.append(Deferred.fromCoroutine(leader.process._host.transfer_leader(node.number)))
        )
        self.wait(lambda: self.group.leader is node)
        self.assertLess(self.seconds_led(node, 20), 2)
        self.assertIsNotNone(self.group.leader)
        self.successResultOf(asked[0])

    def call(self, count: int) -> None:
        """Each client makes some calls."""
        loops = self.simulation.loops
        for loop in loops:
            loop.wanted += count
            loop.resume()
        self.wait(lambda: all(loop.is_done for loop in loops), 60)

    def test_all_servers_are_found_where_their_cluster_is_started(self) -> None:
        """The managers are started with the new addresses in --servers. The clients were there before."""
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

    def test_the_only_replica_goes_on(self) -> None:
        node = self.begin(1)
        self.move(node)
        self.wait(lambda: self.group.leader is node)
        self.assertGreater(self.seconds_led(node, 20), 19)

    def test_it_goes_on_if_clients_find_no_other_either(self) -> None:
        self.begin(3)
        for node in self.group.nodes:
            self.move(node)
        self.wait(lambda: self.group.leader is not None)
        self.seconds_led(node, 3)
        leader = self.group.leader
        assert isinstance(leader, Node)
        self.assertGreater(self.seconds_led(leader, 20), 19)
