"""Machines of a simulated cluster are permanently lost while its voters change, with no other faults."""

from itertools import count

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from madkv.model.partitions import MANAGERS
from tools.sim.growth import GrowthSimulation
from tools.sim.nodes import NodeGroup

SETTLED_SECONDS_MAX = 8.0
TRANSFER_SECONDS_MAX = 0.5
NOTICED_SECONDS = 2.0
"""Enough time to elect new leaders, and for them to detect the dead machines."""


class MachinesTestCase(SynchronousTestCase):
    def begin(self, seed: int) -> None:
        """Bootstrap a single-machine cluster."""
        self.simulation = next(
            simulation
            for simulation in map(GrowthSimulation, count(seed))
            if [len(group.nodes) for group in simulation.groups] == [1, 1]
        )
        self.simulation.nemesis.is_healed = True  # disables faults after membership change steps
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
        self.simulation.lose_for_good(number)
        noticed = self.simulation.world.now + NOTICED_SECONDS
        self.wait(lambda: self.simulation.world.now >= noticed)

    def remove(self, number: int) -> None:
        """Remove a machine, as the operator would, and wait until its groups have reconfigured."""
        self.request_removal(number)
        self.wait(lambda: all(map(self.is_complete, self.simulation.groups)), SETTLED_SECONDS_MAX, self.describe)

    def request_removal(self, number: int) -> None:
        asked = Deferred.fromCoroutine(self.simulation._remove(self.simulation.partitions[0].nodes[number].member.disk))
        self.wait(lambda: asked.called, what=lambda: f"{number} cannot leave")
        self.successResultOf(asked)

    def describe(self) -> str:
        members = [leader.replica.core.configuration for group in self.simulation.groups if (leader := group.leader)]
        return f"not settled: {members}"

    def is_complete(self, group: NodeGroup) -> bool:
        """Return whether a group has an odd number of voters, and no member on a removed disk."""
        leader = group.leader
        if leader is None:
            return False
        members = leader.replica.core.configuration
        has_removed = {each.disk for each in members.members} & self.simulation._removed
        return len(members.voters) % 2 == 1 and not members.is_joint and not has_removed

    def votes(self) -> list[set[int]]:
        voters = [group.leader.replica.core.configuration.voters for group in self.simulation.groups]
        return [{member.replica for member in each} for each in voters]


class ShutdownTest(MachinesTestCase):
    @pytest.mark.gate
    def test_a_leader_transfers_leadership_on_shutdown(self) -> None:
        self.begin(0)
        self.grow(3)
        for group in self.simulation.groups:
            old = group.leader
            core = old.replica.core
            term = core.term
            old.stop()
            self.wait(lambda group=group, old=old: group.leader not in (None, old), TRANSFER_SECONDS_MAX)
            # The third replica's vote may elect the successor before its request reaches the old leader.
            self.wait(lambda core=core, term=term: core.term > term, TRANSFER_SECONDS_MAX)
            self.assertEqual(core.term, term + 1, "the successor campaigns before the leader exits")


class LeavingMachinesTest(MachinesTestCase):
    """A removal must not wait for other machines that were lost at the same time."""

    @pytest.mark.gate
    def test_leadership_is_transferred_to_a_live_replica(self) -> None:
        """The leaders must be demoted, and the first candidate to succeed them is dead."""
        self.begin(0)
        self.grow(5)
        for group in self.simulation.groups:
            asked = Deferred.fromCoroutine(group.leader.process.serving.host.transfer_leader(4))
            self.wait(lambda asked=asked: asked.called)
            self.successResultOf(asked)
            self.assertEqual(group.leader.number, 4)
        for number in (0, 1):
            self.lose(number)
        for number in (0, 1):
            self.remove(number)

    @pytest.mark.gate
    def test_a_dead_learner_is_not_promoted(self) -> None:
        self.begin(0)
        self.grow(4)
        for number in (2, 3):
            self.lose(number)
        self.remove(2)
        self.assertEqual(self.votes(), [{0}, {0}])
        self.remove(3)

    @pytest.mark.gate
    def test_a_newly_joined_learner_is_promoted(self) -> None:
        self.begin(0)
        self.grow(3)
        self.simulation._begin_to_join()
        self.wait(lambda: not self.simulation._joining)
        self.remove(2)
        self.assertEqual(self.votes(), [{0, 1, 3}] * 2)
        self.assertEqual(self.simulation.world.counts["growth: 3 to 1 votes"], 0)

    @pytest.mark.gate
    def test_a_removed_machine_votes_until_it_is_replaced(self) -> None:
        """Machine 1 dies just after the removal of 2, so the transition to 0, 1 and 3 needs the votes of 2."""
        self.begin(0)
        self.grow(4)
        self.request_removal(2)
        self.lose(1)
        self.wait(lambda: self.present() == [0, 3])
        self.remove(1)
        self.assertEqual(self.votes(), [{0}, {0}])


class DyingNewcomerTest(MachinesTestCase):
    """A single machine grows to three, and one of the newcomers dies."""

    def test_a_dead_machine_gets_no_vote(self) -> None:
        """It dies when the managers have promoted both newcomers in their own group."""
        self.begin(0)
        self.grow(2)
        self.simulation._begin_to_join()
        state = self.simulation.managers.leader.replica.state_machine
        self.wait(lambda: state.slots[MANAGERS, 1].is_catching_up)
        self.lose(1)
        self.assertNotIn(1, self.votes()[0])
        self.remove(1)

    def check_death_at_its_vote(self, victim: int, group: int) -> None:
        """The victim dies when a group's leader has appended the entry that makes it a voter."""
        self.begin(0)
        self.grow(2)
        self.simulation._begin_to_join()
        core = self.simulation.groups[group].leader.replica.core
        self.wait(lambda: any(voter.replica == victim for voter in core.configuration.voters))
        self.lose(victim)
        self.assertEqual(self.votes()[group], {0, 1, 2})
        self.assertTrue(core.has_stable_configuration)
        self.remove(victim)
        self.assertEqual(self.votes(), [{0}, {0}])

    def test_a_newcomer_that_dies_as_it_becomes_a_manager_voter_can_be_removed(self) -> None:
        self.check_death_at_its_vote(1, 0)

    @pytest.mark.gate
    def test_a_newcomer_that_dies_as_it_becomes_a_voter_in_any_group_can_be_removed(self) -> None:
        for victim, group in ((1, 1), (2, 0), (2, 1)):
            self.check_death_at_its_vote(victim, group)
