"""A restart with a newer version must not raise the format level: only `madkv finish-upgrade` does."""

from itertools import count

from twisted.trial.unittest import SynchronousTestCase

from madkv.levels import LATEST
from tools.sim.cluster_simulation import ClusterSimulation

OLD_LEVEL = 2


class RestartDuringUpgradeTest(SynchronousTestCase):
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
        run_until(lambda: group.leader is not None and group.leader.process._assignment is not None)
        self.assertEqual(group.leader.process._owned().epoch, 0, "the leader has not applied its log yet")
        run_for(5)
        self.assertEqual(group.leader.process._owned().epoch, max(group.owned))
        self.assertEqual([node.replica.state_machine.level for node in group.nodes], [level] * 3)
