"""Machines that are lost for good leave a simulated cluster, in good weather."""

from itertools import count

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tools.sim.growth import GrowthSimulation
from tools.sim.nodes import NodeGroup

SETTLED_SECONDS_MAX = 8.0
NOTICED_SECONDS = 2.0
"""By then, there are new leaders, and they know which machines do not answer."""


class LeavingMachinesTest(SynchronousTestCase):
    """What is waited for after a machine was removed. The others that were lost with it never answer."""

    def begin(self, seed: int) -> None:
        """A cluster that one machine has founded."""
        self.simulation = next(
            simulation
            for simulation in map(GrowthSimulation, count(seed))
            if [len(group.nodes) for group in simulation.groups] == [1, 1]
        )
        self.simulation._is_healed = True  # so no step of a machine leads to a fault
        for group in self.simulation.groups:
            group.nodes[0].start()
        self.wait(lambda: self.simulation.managers.leader is not None)

    def wait(self, holds: object, seconds: float = 60.0, what: object = None) -> None:
        self.simulation._until(holds, seconds, what or (lambda: "not in time"))  # type: ignore[arg-type]

    def grow(self, size: int) -> None:
        """Let machines join until there are so many."""
        for _ in range(size - len(self.present())):
            self.simulation._begin_to_join()
            self.wait(lambda: not self.simulation._joining)
        self.wait(lambda: all(map(self.simulation.is_settled, self.simulation.groups)))

    def present(self) -> list[int]:
        return [node.number for node in self.simulation.managers.nodes if not node.is_absent]

    def lose(self, number: int) -> None:
        """A machine dies, and never starts again."""
        for node in self.simulation._of(number):
            node.crash()
            node.is_absent = True
        noticed = self.simulation.world.now + NOTICED_SECONDS
        self.wait(lambda: self.simulation.world.now >= noticed)

    def remove(self, number: int) -> None:
        """The operator removes a machine."""
        asked = Deferred.fromCoroutine(self.simulation._remove(self.simulation.partitions[0].nodes[number].member.disk))
        self.wait(lambda: asked.called, what=lambda: f"{number} cannot leave")
        self.successResultOf(asked)
        self.wait(lambda: all(map(self.is_complete, self.simulation.groups)), SETTLED_SECONDS_MAX, self.told)

    def told(self) -> str:
        members = [leader.replica.core.configuration for group in self.simulation.groups if (leader := group.leader)]
        return f"not settled: {members}"

    def is_complete(self, group: NodeGroup) -> bool:
        """Whether a group has an odd number of votes, and no member on a removed disk."""
        leader = group.leader
        if leader is None:
            return False
        members = leader.replica.core.configuration
        return len(members.voters) % 2 == 1 and not {each.disk for each in members.members} & self.simulation._removed

    def votes(self) -> list[set[int]]:
        voters = [group.leader.replica.core.configuration.voters for group in self.simulation.groups]
        return [{member.replica for member in each} for each in voters]

    def test_the_next_leader_is_one_that_answers(self) -> None:
        """The leaders have to give back their votes. The first replica that could follow them has died."""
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

    def test_a_dead_standby_gets_no_vote(self) -> None:
        self.begin(0)
        self.grow(4)
        for number in (2, 3):
            self.lose(number)
        self.remove(2)
        self.assertEqual(self.votes(), [{0}, {0}])
        self.remove(3)

    def test_a_standby_that_has_just_joined_gets_the_vote(self) -> None:
        self.begin(0)
        self.grow(3)
        self.simulation._begin_to_join()
        self.wait(lambda: not self.simulation._joining)
        self.remove(2)
        self.assertEqual(self.votes(), [{0, 1, 3}] * 2)
        self.assertEqual(self.simulation.world.counts["growth: 2 to 1 votes"], 0)
