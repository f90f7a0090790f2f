"""Removing permanently lost machines from a simulated cluster, with no other faults."""

from itertools import count

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tools.sim.growth import GrowthSimulation
from tools.sim.nodes import NodeGroup

SETTLED_SECONDS_MAX = 8.0
NOTICED_SECONDS = 2.0
"""Enough time to elect new leaders, and for them to detect the dead machines."""


class LeavingMachinesTest(SynchronousTestCase):
    """A removal must not wait for other machines that were lost at the same time."""

    def begin(self, seed: int) -> None:
        """Bootstrap a single-machine cluster."""
        self.simulation = next(
            simulation
            for simulation in map(GrowthSimulation, count(seed))
            if [len(group.nodes) for group in simulation.groups] == [1, 1]
        )
        self.simulation._is_healed = True  # disables faults after membership change steps
        for group in self.simulation.groups:
            group.nodes[0].start()
        self.wait(lambda: self.simulation.managers.leader is not None)

    def wait(self, holds: object, seconds: float = 60.0, what: object = None) -> None:
        self.simulation._until(holds, seconds, what or (lambda: "not in time"))  # type: ignore[arg-type]

    def grow(self, size: int) -> None:
        """Add machines until the cluster has this size."""
        for _ in range(size - len(self.present())):
            self.simulation._begin_to_join()
            self.wait(lambda: not self.simulation._joining)
        self.wait(lambda: all(map(self.simulation.is_settled, self.simulation.groups)))

    def present(self) -> list[int]:
        return [node.number for node in self.simulation.managers.nodes if not node.is_absent]

    def lose(self, number: int) -> None:
        """Crash a machine permanently."""
        for node in self.simulation._of(number):
            node.crash()
            node.is_absent = True
        noticed = self.simulation.world.now + NOTICED_SECONDS
        self.wait(lambda: self.simulation.world.now >= noticed)

    def remove(self, number: int) -> None:
        """Remove a machine, as the operator would."""
        asked = Deferred.fromCoroutine(self.simulation._remove(self.simulation.partitions[0].nodes[number].member.disk))
        self.wait(lambda: asked.called, what=lambda: f"{number} cannot leave")
        self.successResultOf(asked)
        self.wait(lambda: all(map(self.is_complete, self.simulation.groups)), SETTLED_SECONDS_MAX, self.describe)

    def describe(self) -> str:
        members = [leader.replica.core.configuration for group in self.simulation.groups if (leader := group.leader)]
        return f"not settled: {members}"

    def is_complete(self, group: NodeGroup) -> bool:
        """Return whether a group has an odd number of voters, and no member on a removed disk."""
        leader = group.leader
        if leader is None:
            return False
        members = leader.replica.core.configuration
        return len(members.voters) % 2 == 1 and not {each.disk for each in members.members} & self.simulation._removed

    def votes(self) -> list[set[int]]:
        voters = [group.leader.replica.core.configuration.voters for group in self.simulation.groups]
        return [{member.replica for member in each} for each in voters]

    def test_leadership_is_transferred_to_a_live_replica(self) -> None:
        """The leaders must be demoted, and the first candidate to succeed them is dead."""
        self.begin(0)
        self.grow(5)
        for group in self.simulation.groups:
            asked = Deferred.fromCoroutine(group.leader.process._host.transfer_leader(4))
            self.wait(lambda asked=asked: asked.called)
            self.successResultOf(asked)
            self.assertEqual(group.leader.number, 4)
        for number in (0, 1):
            self.lose(number)
        for number in (0, 1):
            self.remove(number)

    def test_a_dead_learner_is_not_promoted(self) -> None:
        self.begin(0)
        self.grow(4)
        for number in (2, 3):
            self.lose(number)
        self.remove(2)
        self.assertEqual(self.votes(), [{0}, {0}])
        self.remove(3)

    def test_a_newly_joined_learner_is_promoted(self) -> None:
        self.begin(0)
        self.grow(3)
        self.simulation._begin_to_join()
        self.wait(lambda: not self.simulation._joining)
        self.remove(2)
        self.assertEqual(self.votes(), [{0, 1, 3}] * 2)
        self.assertEqual(self.simulation.world.counts["growth: 2 to 1 votes"], 0)
