"""The votes of a replica whose disk may have lost its last commit."""

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import DEFAULT_BOUNDS, HEARTBEAT_TICKS
from madkv.raft.core import Role
from madkv.raft.doubt import Phase
from madkv.raft.messages import Append, TimeoutNow, VoteReply
from tests.raft.group import Group, entry, make_message, members, pre_vote, vote, without
from tools.sim.cores.group import ELECTION

WAIT = DEFAULT_BOUNDS.doubt_ticks


def after_a_crash(logs: dict[int, list[int]], doubting: tuple[int, ...]) -> Group:
    group = Group(len(logs), Random(0).randrange)
    for number, terms in logs.items():
        group[number].disk.doubts_log = number in doubting
        group.load(number, terms)
    return group


def with_a_lost_entry() -> Group:
    """Replicas 1 and 2 had committed entry 3, and replica 2 has lost it."""
    return after_a_crash({1: [1, 1, 1], 2: [1, 1], 3: [1, 1]}, doubting=(2,))


def append(term: int, previous: tuple[int, int], terms: tuple[int, ...] = (), commit: int = 0) -> Append:
    entries = tuple(entry(index, each) for index, each in enumerate(terms, previous[0] + 1))
    fields = {"previous_index": previous[0], "previous_term": previous[1], "entries": entries, "commit_index": commit}
    return make_message(Append, 1, 2, term=term, **fields)


class VoteTest(SynchronousTestCase):
    def test_a_lost_entry_survives_if_its_other_copy_returns_in_time(self) -> None:
        group = with_a_lost_entry()
        group.run(WAIT - 2 * ELECTION, without(1))
        self.assertEqual(group.leaders, [])
        self.assertEqual(group[2].core.doubt.awaited(), members(1))
        group.run(ELECTION)
        self.assertIs(group.leader, group[1])
        self.assertEqual(group[2].disk.log[2], entry(3, 1))

    def test_it_does_not_vote_for_a_shorter_log_than_it_has_heard_of(self) -> None:
        group = with_a_lost_entry()
        group.deliver(pre_vote(1, 2, term=1, last_index=3, last_term=1))
        group.deliver(vote(3, 2, term=2, last_index=2, last_term=1))
        group.write()
        self.assertEqual([reply.granted for reply in group.sent(VoteReply, to=3)], [False])
        self.assertEqual(group[2].core.doubt.awaited(), members(1))

    def test_it_declines_an_offer_from_a_leader_that_counts_on_the_lost_entry(self) -> None:
        group = with_a_lost_entry()
        group.deliver(make_message(TimeoutNow, 1, 2, term=1))
        self.assertEqual((group[2].core.role, group[2].core.term), (Role.FOLLOWER, 1))

    def test_the_wait_has_a_limit(self) -> None:
        group = with_a_lost_entry()
        doubt = group[2].core.doubt
        group.run(WAIT + 2 * ELECTION, without(1))
        self.assertEqual(len(group.leaders), 1)
        self.assertEqual((doubt.waited_ticks, group[2].core.doubt), (WAIT, None))

    def test_two_replicas_with_different_logs_wait_at_the_same_time(self) -> None:
        group = after_a_crash({1: [1], 2: [1, 1], 3: [1]}, doubting=(2, 3))
        group.run(WAIT + 2 * ELECTION, without(1))
        self.assertIs(group.leader, group[2])

    def test_the_wait_begins_only_when_an_election_is_possible(self) -> None:
        group = with_a_lost_entry()
        group.run(WAIT + ELECTION, without(2, 3))
        group.run(2 * ELECTION, without(1))
        self.assertEqual(group.leaders, [])

    def test_of_five_voters_two_do_not_begin_the_wait(self) -> None:
        group = after_a_crash({1: [1, 1], 2: [1], 3: [1], 4: [1], 5: [1, 1]}, doubting=(2,))
        group.run(WAIT + ELECTION, without(1, 4, 5))
        group.run(2 * ELECTION, without(1, 5))
        self.assertEqual(group.leaders, [])

    def test_a_group_whose_replicas_all_return_is_not_delayed(self) -> None:
        for logs in ([1], [1], [1]), ([1], [1, 1], [1, 1, 1]), ([1, 1], [1], [1]), ([1], [1]), ([1],):
            group = after_a_crash(dict(enumerate(logs, 1)), doubting=(1, 2, 3))
            group.run(ELECTION)
            self.assertEqual(group.leader.core.commit_index, max(map(len, logs)) + 1)

    def test_of_five_voters_one_may_stay_away(self) -> None:
        group = after_a_crash({number: [1] for number in range(1, 6)}, doubting=(1, 2, 3, 4))
        group.run(2 * ELECTION, without(4, 5))
        self.assertEqual(group.leaders, [])
        group.run(ELECTION, without(5))
        self.assertEqual(len(group.leaders), 1)


class ConfirmationTest(SynchronousTestCase):
    def test_an_idle_leader_confirms_the_log_so_that_its_failover_is_not_delayed(self) -> None:
        group = Group(3, Random(0).randrange)
        group.elect(1)
        group.run(2 * HEARTBEAT_TICKS)
        group[2].compact()  # After its restart, it knows that its whole log is committed.
        group[2].disk.doubts_log = True
        group.restart(2)
        group.run(4 * HEARTBEAT_TICKS)
        self.assertIsNone(group[2].core.doubt)
        group.run(2 * ELECTION, without(1))
        self.assertIsNot(group.leader, group[1])

    def test_entries_of_older_terms_confirm_nothing(self) -> None:
        """A new leader does not know yet what is committed, and may send its log in small parts."""
        group = after_a_crash({1: [1, 1, 1], 2: [1], 3: [1]}, doubting=(2,))
        group.deliver(append(2, (1, 1), (1,)))
        self.assertIs(group[2].core.doubt.phase, Phase.OPEN)

    def test_a_part_of_the_committed_entries_confirms_nothing(self) -> None:
        group = after_a_crash({1: [1, 1, 1], 2: [1], 3: [1]}, doubting=(2,))
        group.deliver(append(1, (1, 1), (1,), commit=3))
        self.assertIs(group[2].core.doubt.phase, Phase.OPEN)

    def test_the_doubt_lasts_until_the_confirmed_log_is_durable(self) -> None:
        group = with_a_lost_entry()
        group.deliver(append(2, (2, 1), (1, 2)))
        group.tick(only=[2])
        self.assertIs(group[2].core.doubt.phase, Phase.CONFIRMED)
        group.write()
        group.tick(only=[2])
        self.assertIsNone(group[2].core.doubt)
