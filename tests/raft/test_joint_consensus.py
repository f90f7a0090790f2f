"""Joint consensus (section 6 of the paper), and the heartbeat round that precedes a change of voters."""

from itertools import count

import pytest

from madkv.raft.bounds import ELECTION_TICKS
from madkv.raft.configuration import Configuration
from madkv.raft.core import Role
from tests.raft.group import Group, members, without
from tools.sim.cores.group import ELECTION, Node, member


def group_of(old: tuple[int, ...], new: tuple[int, ...]) -> tuple[Group, Node, Configuration]:
    """Return a group with the `old` voters, its leader (node 1), and the joint configuration for changing to `new`."""
    group = Group(max(*old, *new), learners=set(new) - set(old))
    leader = group.elect(1)
    return group, leader, leader.core.configuration.enter_joint(members(*new))


def test_a_quorum_needs_a_majority_of_both_sets() -> None:
    joint = Configuration(members(1, 2, 3), members(4, 5)).enter_joint(members(3, 4, 5))
    assert joint.is_quorum(members(1, 3, 4)) and joint.is_quorum(members(1, 2, 4, 5))
    assert not joint.is_quorum(members(1, 2, 3)) and not joint.is_quorum(members(3, 4, 5))
    assert joint.is_quorum(iter(members(1, 3, 4)))
    assert joint.leave_joint() == Configuration(members(3, 4, 5), members(1, 2))


def test_a_joint_configuration_is_encoded() -> None:
    joint = Configuration(members(1, 2), members(3, 4)).enter_joint(members(1, 3))
    data = joint.encode()
    assert Configuration.decode(data) == joint
    for roles in (b"", b"\0\2", b"\0\0\0", b"\0\2\3", b"\1\1\1", b"\2\2\2", b"\0\2\1\0"):
        with pytest.raises(ValueError, match="configuration"):
            Configuration.decode(data[:-3] + roles)
    with pytest.raises(ValueError, match="configuration"):
        Configuration.decode(b"\1" + data[1:])


def test_a_joint_configuration_must_start_from_the_current_voters() -> None:
    _, leader, joint = group_of((1, 2, 3), (3, 4, 5))
    assert leader.core.leading.propose_configuration(Configuration(members(1, 4)).enter_joint(members(4, 5))) is None
    assert leader.core.leading.propose_configuration(leader.core.configuration.enter_joint(frozenset())) is None
    assert leader.core.leading.propose_configuration(joint) is not None


def test_only_the_new_voters_may_follow_a_joint_configuration() -> None:
    joint = Configuration(members(1)).enter_joint(members(1, 2, 3))
    assert joint.may_precede(Configuration(members(1, 2, 3)))
    assert not joint.may_precede(Configuration(members(2, 3)))


@pytest.mark.parametrize("isolated", [(2, 3), (4, 5)])
def test_one_set_alone_neither_commits_nor_confirms_reads(isolated: tuple[int, int]) -> None:
    group, leader, joint = group_of((1, 2, 3), (1, 4, 5))
    index = leader.core.leading.propose_configuration(joint)
    group.read(1, "read")
    group.run(ELECTION_TICKS // 2, without(*isolated))
    assert (leader.core.commit_index + 1, leader.core.configuration, leader.reads) == (index, joint, [])
    group.run(ELECTION_TICKS // 2)
    assert leader.core.configuration == joint.leave_joint() and leader.core.has_stable_configuration
    assert leader.reads


@pytest.mark.parametrize(("candidate", "isolated"), [(2, (4, 5)), (4, (2, 3))])
def test_one_set_alone_elects_no_leader(candidate: int, isolated: tuple[int, int]) -> None:
    group, leader, joint = group_of((1, 2, 3), (1, 4, 5))
    leader.core.leading.propose_configuration(joint)
    group.settle(without(*isolated))
    group.restart(1)
    assert group[candidate].core.configuration == joint
    group.run(2 * ELECTION, without(*isolated))
    assert not any(node.core.elections_won for node in group.nodes.values())


def test_a_committed_joint_configuration_is_not_stable() -> None:
    """A leadership transfer postpones the final configuration entry, which is appended once the transfer fails."""
    group, leader, joint = group_of((1,), (1, 2, 3))
    index = leader.core.leading.propose_configuration(joint)
    assert leader.core.transfer_leadership(member(3))
    group.settle(without(3))
    assert leader.core.commit_index == index and not leader.core.has_stable_configuration
    group.run(ELECTION, without(3))
    assert leader.core.configuration == Configuration(members(1, 2, 3))


def test_a_leaving_leader_completes_the_change_and_steps_down() -> None:
    group, leader, joint = group_of((1,), (2, 3, 4))
    leader.core.leading.propose_configuration(joint)
    group.settle()
    assert leader.core.role is Role.FOLLOWER and leader.core.configuration == joint.leave_joint()


def test_a_dead_learner_gets_no_vote() -> None:
    """The learner is not promoted, even though it has the whole log and responded just before it died."""
    group, leader, joint = group_of((1,), (1, 2, 3))
    leader.core.leading.request_configuration(joint)
    group.run(ELECTION, without(2))
    assert leader.core.configuration.voters == members(1)
    group.run(ELECTION)
    assert leader.core.configuration.voters == members(1), "the request has expired"
    leader.core.leading.request_configuration(joint)
    group.settle()
    assert leader.core.configuration.voters == members(1, 2, 3)


def test_the_voters_do_not_shrink_to_a_dead_quorum() -> None:
    group, leader, _ = group_of((1, 2, 3), (1, 2, 3))
    leader.core.leading.request_configuration(Configuration(members(1, 2)))
    group.run(ELECTION, without(2))
    assert leader.core.configuration.voters == members(1, 2, 3)


def test_a_repeated_request_accepts_the_replies_to_the_first() -> None:
    """Otherwise a change would starve whenever the round-trip time exceeds the caller's retry interval."""
    group, leader, joint = group_of((1,), (1, 2, 3))
    leader.core.leading.request_configuration(joint)
    group.collect()
    heartbeats, group.network = group.network, []
    leader.core.leading.request_configuration(joint)
    leader.drain()
    group.network = heartbeats
    group.settle()
    assert leader.core.configuration.voters == members(1, 2, 3)


def test_a_request_does_not_outlive_another_change() -> None:
    group, leader, joint = group_of((1,), (1, 2, 3))
    leader.core.leading.request_configuration(joint)
    leader.core.leading.propose_configuration(Configuration(members(1), members(2, 3, 4)))
    group.settle(without(2))
    group.run(ELECTION_TICKS // 2)
    assert leader.core.configuration == Configuration(members(1), members(2, 3, 4))


def take_steps(group: Group, steps: int) -> bool:
    """Deliver this many messages or disk completions, one by one. Return False if the group became idle first."""
    for _ in range(steps):
        group.collect()
        if group.network:
            group.deliver(group.network.pop(0))
        elif busy := [node for node in group.nodes.values() if node.is_busy]:
            busy[0].write()
        else:
            return False
    return True


CHANGES = [
    ((1,), (1, 2, 3)),
    ((1, 2, 3), (1,)),
    pytest.param((1, 2, 3), (1, 2, 4), marks=pytest.mark.gate),
    pytest.param((1, 2, 3), (1, 2, 3, 4, 5), marks=pytest.mark.gate),
]


@pytest.mark.parametrize("is_permanent", [False, True])
@pytest.mark.parametrize(("old", "new"), CHANGES)
def test_any_member_may_crash_at_any_step(old: tuple[int, ...], new: tuple[int, ...], is_permanent: bool) -> None:
    """A crash may be permanent unless the member is the sole voter of the old or new configuration.

    The leader is restarted too, so the group must be able to elect a new one.
    """
    for victim in {*old, *new} - ({1} if is_permanent and (1,) in (old, new) else set()):
        for steps in count():
            group, leader, joint = group_of(old, new)
            leader.core.leading.request_configuration(joint)
            is_unfinished = take_steps(group, steps)
            for number in {1, victim}:
                group.restart(number)
            reaches = without(victim) if is_permanent else without()
            group.settle(reaches)
            # Make two passes: an outgoing voter may win, and then step down once it has completed the change.
            for candidate in 2 * sorted({*old, *new} - ({victim} if is_permanent else set())):
                if not group.leaders:
                    for node in group.nodes.values():
                        node.core.leader = None
                    group[candidate].core.campaign()
                    group.settle(reaches)
            core = group.leader.core
            assert core.has_stable_configuration and core.commit_index == core.log.last_index, (victim, steps)
            assert core.configuration.voters in (members(*old), members(*new))
            if not is_unfinished:
                assert core.configuration.voters == members(*new)
                break
