"""A new group starts at the latest format level. Only `madkv finish-upgrade` raises that of an existing group."""

from itertools import count

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from madkv.levels import LATEST
from madkv.model.rights import Table
from madkv.replica.group_level import INITIALISE_SECONDS_MAX
from madkv.state.operations import SetRights
from tools.sim.cluster_simulation import ClusterSimulation

pytestmark = pytest.mark.slow

OLD_LEVEL = 2


class InitialLevelTest(SynchronousTestCase):
    @pytest.mark.gate
    def test_a_leader_that_registers_before_it_has_applied_its_log_keeps_its_level(self) -> None:
        """Until its first entry commits, a restarted leader owns no ranges, just like the leader of a new group."""
        simulation = next(each for each in map(ClusterSimulation, count()) if len(each.partitions[0].nodes) == 3)
        world, group = simulation.world, simulation.partitions[0]

        def run_until(condition):
            simulation._until(condition, 30, lambda: "timed out")

        def run_for(seconds):
            deadline = world.now + seconds
            run_until(lambda: world.now > deadline)

        for node in simulation._nodes():
            node.known_level = OLD_LEVEL
            node.start()
        run_until(lambda: group.owned)
        level = group.leader.replica.state_machine.level
        for node in group.nodes:
            node.crash()
            node.known_level = LATEST
        for node in group.nodes:
            node.start()
        run_until(lambda: group.leader is not None and group.leader.process.serving._assignment is not None)
        self.assertEqual(
            group.leader.process.serving.host.fsm.ownership.epoch, 0, "the leader has not applied its log yet"
        )
        run_for(5)
        self.assertEqual(group.leader.process.serving.host.fsm.ownership.epoch, max(group.owned))
        self.assertEqual([node.replica.state_machine.level for node in group.nodes], [level] * 3)

    @pytest.mark.gate
    def test_a_new_group_of_a_closed_store_serves_nothing_below_the_level_of_rights(self) -> None:
        """At a lower level it could not have the table, and would be open to every certificate."""
        simulation = next(each for each in map(ClusterSimulation, count()) if len(each.partitions[0].nodes) == 3)
        world, group, managers = simulation.world, simulation.partitions[0], simulation.managers

        def run_until(condition):
            simulation._until(condition, 30, lambda: "timed out")

        for node in simulation._nodes():
            node.known_level = LATEST
            node.start()
        run_until(lambda: any(node.replica is not None for node in group.nodes))
        stopped = next(node for node in group.nodes if node.replica is None)
        stopped.crash()
        table = Table(1, is_closed=True)
        managers.leader.process.reactor.run(lambda: managers.leader.replica.propose(SetRights(table), lambda _: None))
        run_until(lambda: group.leader is not None)
        deadline = world.now + 2 * INITIALISE_SECONDS_MAX
        run_until(lambda: world.now > deadline)
        self.assertFalse(group.owned)
        stopped.start()
        run_until(lambda: group.owned)
        self.assertEqual(group.leader.replica.state_machine.rights, table)

    @pytest.mark.gate
    def test_calls_wait_while_a_new_group_chooses_its_level(self) -> None:
        """The group is waiting for a replica that has stopped briefly. An upgrade would be the wrong advice."""
        simulation = next(each for each in map(ClusterSimulation, count()) if len(each.partitions[0].nodes) == 3)
        group, host = simulation.partitions[0], simulation.clients[0]

        def run_until(condition):
            simulation._until(condition, 30, lambda: "timed out")

        for node in simulation._nodes():
            node.known_level = LATEST
            node.start()
        run_until(lambda: any(node.replica is not None for node in group.nodes))
        stopped = next(node for node in group.nodes if node.replica is None)
        stopped.crash()
        run_until(lambda: group.leader is not None)
        self.assertEqual(group.leader.replica.state_machine.level, 1)
        simulation.world.later(2, stopped.start)
        key, results = b"\1", []

        async def add(transaction):
            transaction.put(key, b"1")
            transaction.put(b"\xff", b"in another partition")

        async def call():
            results.extend([await host.client.transact(add), await host.client.add(key)])

        called = []
        host.reactor.run(lambda: called.append(Deferred.fromCoroutine(call())))
        run_until(lambda: called[0].called)
        self.successResultOf(called[0])
        self.assertEqual(results, [None, 2])
