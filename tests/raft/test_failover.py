"""Elections after the leader's connections have closed. Unless a test ticks, no time passes."""

from itertools import permutations
from random import Random

import pytest

from madkv.raft.bounds import ELECTION_TICKS, STALLED_TICKS
from madkv.raft.configuration import Configuration
from madkv.raft.core import Role
from madkv.raft.messages import Heartbeat, PreVote, PreVoteReply, Vote
from tests.raft.group import Group, make_message, without
from tools.sim.cores.group import ELECTION, member

SURVIVORS = without(1)


def led_by_1(size: int, learners: tuple[int, ...] = ()) -> Group:
    group = Group(size, learners=learners)
    group.elect(1)
    group.run(2)
    return group


def close(group: Group, *followers: int) -> None:
    for number in followers:
        group[number].core.peer_disconnected(member(1))
    group.collect()


def leader_of(group: Group) -> tuple[int, int]:
    return group.leader.core.member.replica, group.leader.core.term


@pytest.mark.parametrize("size", range(3, 10))
def test_one_election_replaces_a_crashed_leader_without_a_timeout(size: int) -> None:
    group = led_by_1(size)
    close(group, *range(size, 1, -1))
    group.settle(SURVIVORS)
    assert leader_of(group) == (2, 2)
    assert sum(node.core.campaigns for node in group.nodes.values()) == 2


@pytest.mark.parametrize("order", list(permutations((2, 3))))
@pytest.mark.parametrize("ahead", [2, 3])
def test_the_longest_log_wins_whoever_notices_first(ahead: int, order: tuple[int, int]) -> None:
    group = led_by_1(3)
    group[1].core.propose(b"x")
    group.run(2, without(5 - ahead))
    for number in order:
        assert leader_of(group) == (1, 1)
        close(group, number)
        group.settle(SURVIVORS)
    assert leader_of(group) == (ahead, 2)


@pytest.mark.parametrize("seed", range(100))
def test_any_order_of_closes_and_messages_elects_a_leader_within_three_ticks(seed: int) -> None:
    rng = Random(seed)
    size = rng.choice((3, 4, 5, 5, 7))
    group, unaware = led_by_1(size), list(range(2, size + 1))
    group[1].core.propose(b"x")
    group.run(2, without(*rng.sample(unaware, rng.randrange(size))))
    for _ in range(4):
        while unaware or group.network or any(node.is_busy for node in group.nodes.values()):
            if unaware and rng.random() < 0.3:
                close(group, unaware.pop(rng.randrange(len(unaware))))
            elif not group.network or rng.random() < 0.1:
                group.write()
            elif SURVIVORS(message := group.network.pop(rng.randrange(len(group.network)))):
                group.deliver(message)
        group.tick(only=range(2, size + 1))
    assert leader_of(group)[0] != 1


def test_a_late_message_from_the_crashed_leader_changes_nothing() -> None:
    group = led_by_1(3)
    close(group, 2, 3)
    for number in (2, 3):
        group.deliver(make_message(Heartbeat, 1, number, term=1, commit_index=0, round=0))
    group.settle(SURVIVORS)
    assert leader_of(group) == (2, 2)


def test_a_replica_that_learns_of_its_removal_after_sending_pre_votes_does_not_campaign() -> None:
    group = led_by_1(4)
    removal = Configuration({member(1), member(3), member(4)}, {member(2)})
    group[1].core.leading.propose_configuration(removal)
    group.settle(lambda message: message.to != member(1))
    close(group, 2)
    last = group[2].core.log.last_index
    group.deliver(make_message(Heartbeat, 1, 2, term=1, commit_index=last, round=0))
    for voter in (3, 4):
        group.deliver(make_message(PreVoteReply, voter, 2, term=1, campaign_term=2, granted=True))
    assert (group[2].core.commit_index, group[2].core.term) == (last, 1)


def test_lost_pre_votes_are_repeated_at_the_next_tick() -> None:
    group = led_by_1(3)
    close(group, 2, 3)
    group.network.clear()
    assert group[2].core.ticks_to_next == 1
    group.run(1, SURVIVORS)
    assert leader_of(group) == (2, 2)


def test_a_split_vote_is_retried_at_the_next_tick() -> None:
    """3 passes its PreVote before it hears from 2, and each gets one more vote."""
    group = led_by_1(5)
    close(group, 2, 3, 4, 5)
    group.network = [each for each in group.network if each.sender.replica <= 3 < each.to.replica]
    sides = {(2, 4), (3, 5), (2, 3), (3, 2)}
    late: list[Vote] = []

    def reaches(message) -> bool:
        if isinstance(message, Vote) and (message.sender.replica, message.to.replica) not in sides:
            late.append(message)
            return False
        return SURVIVORS(message)

    group.settle(reaches)
    group.network += late
    group.settle(SURVIVORS)
    assert [group[number].core.role for number in (2, 3)] == [Role.CANDIDATE] * 2
    group.run(1, SURVIVORS)
    assert leader_of(group) == (2, 3)


def test_a_candidate_awaits_outstanding_votes() -> None:
    group = led_by_1(3)
    close(group, 2, 3)
    group.settle(lambda message: SURVIVORS(message) and not isinstance(message, Vote))
    group.tick(3, only=[2])
    assert not group.sent(PreVote)


def test_a_learner_neither_campaigns_nor_outranks_a_voter() -> None:
    group = led_by_1(4, learners=(2,))
    close(group, 2)
    assert not group.sent(PreVote)
    group.deliver(make_message(PreVote, 4, 2, term=1, campaign_term=2, last_index=1, last_term=1))
    assert [reply.granted for reply in group.sent(PreVoteReply)] == [True]


def test_a_follower_with_a_stalled_disk_defers_to_a_lower_rank() -> None:
    group = led_by_1(3)
    group[2].core.stalled_ticks = STALLED_TICKS
    close(group, 2, 3)
    group.settle(SURVIVORS)
    assert leader_of(group) == (3, 2)


def test_timeouts_take_over_if_the_highest_rank_cannot_win() -> None:
    group = led_by_1(3)
    close(group, 2, 3)
    group.run(ELECTION, lambda each: SURVIVORS(each) and not (isinstance(each, PreVote) and each.sender == member(2)))
    assert leader_of(group) == (3, 2)


@pytest.mark.parametrize(("size", "reset"), [(2, (2,)), (3, (2,)), (3, (3,)), (5, (2, 3))])
def test_a_minority_of_closed_connections_disturbs_nobody(size: int, reset: tuple[int, ...]) -> None:
    group = led_by_1(size)
    close(group, *reset)
    for _ in range(ELECTION):
        assert {(node.core.leader, node.core.term) for node in group.nodes.values()} == {(member(1), 1)}
        group.run(1)


def test_the_suspect_is_not_asked() -> None:
    """A leader that waits for slow disks postpones check-quorum, and grants PreVotes meanwhile."""
    group = led_by_1(3)
    group[1].core.elapsed = ELECTION_TICKS
    close(group, 2)
    group.settle()
    assert leader_of(group) == (1, 1)


def test_a_reconnected_leader_is_protected_again() -> None:
    group = led_by_1(3)
    close(group, 2)
    group[2].core.peer_connected(member(1))
    close(group, 3)
    group.run(2)
    assert leader_of(group) == (1, 1)


def test_a_pre_vote_that_is_granted_after_the_reconnection_does_not_count() -> None:
    group = led_by_1(3)
    close(group, 2, 3)
    group[2].core.peer_connected(member(1))
    group.settle()
    assert leader_of(group) == (1, 1)


def test_the_next_leader_is_not_suspected() -> None:
    group = led_by_1(3)
    close(group, 2, 3)
    group.settle(SURVIVORS)
    group.deliver(make_message(PreVote, 1, 3, term=2, campaign_term=3, last_index=2, last_term=2))
    assert [reply.granted for reply in group.sent(PreVoteReply)] == [False]


def test_the_connection_of_another_follower_does_not_matter() -> None:
    group = led_by_1(3)
    group[2].core.peer_disconnected(member(3))
    assert group[2].core.suspicion is None
    close(group, 2)
    group[2].core.peer_connected(member(3))
    assert group[2].core.suspicion is not None
