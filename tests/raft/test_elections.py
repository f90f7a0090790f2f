"""Elections: sections 5.1, 5.2 and 5.4.1 of the paper, and sections 6.2 and 9.6 of the dissertation."""

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import CAMPAIGN_RETRY_TICKS, ELECTION_TICKS, HEARTBEAT_TICKS, STARTUP_ELECTION_TICKS
from madkv.raft.core import Role
from madkv.raft.messages import (
    Append,
    AppendReply,
    HardState,
    Heartbeat,
    HeartbeatReply,
    Message,
    PreVote,
    PreVoteReply,
    Vote,
    VoteReply,
)
from tests.raft.group import Group, entry, make_message, pre_vote, vote, without
from tools.sim.cores.group import ELECTION, Node, member

SIZES = range(1, 10)


def heartbeat(sender: int, to: int, term: int) -> Message:
    return make_message(Heartbeat, sender, to, term=term, commit_index=0, round=0)


MAY_CAMPAIGN = make_message(PreVoteReply, 2, 1, term=0, campaign_term=1, granted=True)


class TermsTest(SynchronousTestCase):
    """Terms as a logical clock (5.1)."""

    def test_replicas_start_as_followers_in_term_0(self) -> None:
        """Section 5.2: a server starts as a follower."""
        for size in SIZES:
            for node in Group(size).nodes.values():
                self.assertEqual((node.core.role, node.core.term, node.core.leader), (Role.FOLLOWER, 0, None))

    def in_role(self, role: Role) -> tuple[Group, Node]:
        group = Group(3)
        node = group[1]
        if role is Role.LEADER:
            group.elect(1)
        elif role is Role.CANDIDATE:
            node.core.campaign()
            group.settle(lambda message: isinstance(message, (PreVote, PreVoteReply)))
        elif role is Role.PRE_CANDIDATE:
            node.core.campaign()
        self.assertIs(node.core.role, role)
        return group, node

    def test_a_newer_term_turns_any_role_into_a_follower(self) -> None:
        """Section 5.1: a server that sees a higher term adopts it. A candidate or leader then becomes a follower."""
        for role in Role:
            for message in (
                make_message(AppendReply, 2, 1, term=7, match_index=0),
                make_message(HeartbeatReply, 2, 1, term=7, round=0),
                make_message(VoteReply, 2, 1, term=7, granted=False),
                make_message(PreVoteReply, 2, 1, term=7, campaign_term=7, granted=False),
            ):
                _, node = self.in_role(role)
                node.step(message)
                self.assertEqual((node.core.role, node.core.term), (Role.FOLLOWER, 7))
                self.assertIsNone(node.core.hard_state.voted_for)
                self.assertIsNone(node.core.leader)

    def test_an_implausibly_high_term_is_ignored(self) -> None:
        """After adopting the maximum term, no server could ever start another election."""
        group = Group(3)
        group.elect(1)
        for kind in (Heartbeat, Vote, HeartbeatReply):
            fields = {
                Heartbeat: {"commit_index": 0, "round": 0},
                Vote: {"last_index": 9, "last_term": 9, "transfer": True},
                HeartbeatReply: {"round": 0},
            }[kind]
            for number in (1, 2):
                group.deliver(make_message(kind, 3, number, term=2**64 - 1, **fields))
                self.assertEqual(group[number].core.term, 1, kind)

    def test_a_leader_of_a_newer_term_is_followed(self) -> None:
        for role in Role:
            _, node = self.in_role(role)
            node.step(heartbeat(3, 1, 7))
            self.assertEqual((node.core.role, node.core.term, node.core.leader), (Role.FOLLOWER, 7, member(3)))

    def test_a_request_from_an_old_term_is_rejected(self) -> None:
        """Section 5.1: a request with a stale term is rejected, and the reply tells its sender the current term."""
        group = Group(3)
        group.load(1, [], term=5)
        old: list[Message] = [
            make_message(
                Append, 2, 1, term=4, previous_index=0, previous_term=0, entries=(entry(1, 4),), commit_index=1
            ),
            heartbeat(2, 1, 4),
            vote(2, 1, 4, 9, 4),
            pre_vote(2, 1, 3, 9, 3),
        ]
        for message in old:
            group.deliver(message)
            (answer,) = group.network
            group.network.clear()
            self.assertEqual((answer.to, answer.term), (member(2), 5))
            self.assertFalse(getattr(answer, "granted", False))
        self.assertEqual(group[1].core.hard_state, HardState(5))
        self.assertEqual((group[1].core.leader, group[1].core.log.last_index), (None, 0))

    def test_a_vote_from_an_old_term_does_not_count(self) -> None:
        """A vote cast in term 1 must not count in term 2, in which the voter may vote for another candidate."""
        group = Group(3)
        for _ in range(2):
            group[1].core.campaign()
            group.settle(lambda message: isinstance(message, (PreVote, PreVoteReply)))
        self.assertEqual((group[1].core.role, group[1].core.term), (Role.CANDIDATE, 2))
        group[1].step(make_message(VoteReply, 2, 1, term=1, granted=True))
        self.assertIs(group[1].core.role, Role.CANDIDATE)
        group[1].step(make_message(VoteReply, 2, 1, term=2, granted=True))
        self.assertIs(group[1].core.role, Role.LEADER)


class ElectionsTest(SynchronousTestCase):
    """Elections and timeouts (5.2)."""

    def test_a_follower_campaigns_after_its_election_timeout(self) -> None:
        """Section 5.2: a follower that receives nothing during its election timeout starts an election."""
        group = Group(3)
        group.deliver(heartbeat(2, 1, 1))
        group.tick(ELECTION_TICKS - 1, only=[1])
        self.assertIs(group[1].core.role, Role.FOLLOWER)
        group.tick(1, only=[1])
        self.assertIs(group[1].core.role, Role.PRE_CANDIDATE)

    def test_election_timeouts_are_randomised(self) -> None:
        """Section 5.2: timeouts are drawn at random from a fixed interval."""
        waits = self._waits_after(heartbeat(2, 1, 1), has_campaigned=False)
        self.assertEqual(waits, set(range(ELECTION_TICKS, 2 * ELECTION_TICKS)))

    def test_the_first_timeout_after_start_up_is_short(self) -> None:
        """The whole group may have been down, in which case there is no leader to wait for."""
        waits = self._waits_after(has_campaigned=False)
        self.assertEqual(waits, set(range(STARTUP_ELECTION_TICKS, STARTUP_ELECTION_TICKS + CAMPAIGN_RETRY_TICKS)))

    def test_a_restarted_replica_does_not_disrupt_the_leader(self) -> None:
        group = Group(3)
        group.elect(1)
        term = group[1].core.term
        group.restart(3)
        group.tick(STARTUP_ELECTION_TICKS + CAMPAIGN_RETRY_TICKS, only=[3])
        group.settle()
        self.assertEqual((group[1].core.role, group[1].core.term), (Role.LEADER, term))
        self.assertEqual([group[id].core.leader for id in (1, 2)], [member(1)] * 2)

    def test_an_unanswered_pre_vote_is_retried_soon(self) -> None:
        """After a full outage, the first replica to start must reach the others soon after they come up.

        A PreVote consumes no votes, so after the first round the timeouts are halved, though still random.
        """
        group = Group(3, draw=Random(1).randrange)
        self._ticks_until_pre_vote(group)
        waits = {self._ticks_until_pre_vote(group) for _ in range(100)}
        self.assertEqual(waits, set(range(CAMPAIGN_RETRY_TICKS, 2 * CAMPAIGN_RETRY_TICKS)))
        self.assertEqual(group[1].core.term, 0)

    def test_a_pre_candidate_that_finds_a_leader_uses_the_full_timeout(self) -> None:
        waits = self._waits_after(heartbeat(2, 1, 1), role=Role.FOLLOWER)
        self.assertEqual(waits, set(range(ELECTION_TICKS, 2 * ELECTION_TICKS)))

    def test_a_candidate_uses_the_full_timeout(self) -> None:
        """Each election costs all replicas a new term and a disk write."""
        waits = self._waits_after(MAY_CAMPAIGN, role=Role.CANDIDATE)
        self.assertEqual(waits, set(range(ELECTION_TICKS, 2 * ELECTION_TICKS)))

    def test_a_split_vote_is_retried_soon(self) -> None:
        """Replicas 1 and 2 are candidates and replica 3 is down. Neither can win, and both know it."""
        waits = self._waits_after(
            MAY_CAMPAIGN, make_message(VoteReply, 2, 1, term=1, granted=False), role=Role.CANDIDATE
        )
        self.assertEqual(waits, set(range(CAMPAIGN_RETRY_TICKS, 2 * CAMPAIGN_RETRY_TICKS)))

    def _waits_after(self, *messages: Message, has_campaigned: bool = True, role: Role = Role.FOLLOWER) -> set[int]:
        """Return the set of election timeouts observed for replica 1 after these messages have put it in `role`."""
        waits = set()
        for seed in range(100):
            group = Group(3, draw=Random(seed).randrange)
            if has_campaigned:
                self._ticks_until_pre_vote(group)
            for message in messages:
                group.deliver(message)
                group.write()
            self.assertIs(group[1].core.role, role)
            waits.add(self._ticks_until_pre_vote(group))
        return waits

    def _ticks_until_pre_vote(self, group: Group) -> int:
        for ticks in range(1, 3 * ELECTION_TICKS):
            group[1].tick()
            if sent := group[1].drain():
                self.assertEqual({type(message) for message in sent}, {PreVote})
                return ticks
        raise AssertionError("no PreVote was sent")

    def test_a_heartbeat_resets_the_election_timer(self) -> None:
        """Section 5.2: a follower remains a follower as long as it hears from a valid leader."""
        group = Group(3)
        for _ in range(5):
            group.deliver(heartbeat(2, 1, 1))
            group.tick(ELECTION_TICKS - 1, only=[1])
        self.assertEqual((group[1].core.role, group[1].core.leader), (Role.FOLLOWER, member(2)))

    def test_granting_a_vote_resets_the_election_timer(self) -> None:
        """Figure 2, rules for followers: granting a vote resets the election timer, like an Append."""
        group = Group(3)
        group.tick(STARTUP_ELECTION_TICKS - 1, only=[1])
        group.deliver(vote(2, 1, 1))
        group.tick(ELECTION_TICKS - 1, only=[1])
        self.assertIs(group[1].core.role, Role.FOLLOWER)

    def test_rejecting_a_vote_does_not_reset_the_election_timer(self) -> None:
        """An unelectable candidate must not delay the campaigns of electable ones."""
        group = Group(3)
        group.load(1, [1], term=1)
        group.tick(STARTUP_ELECTION_TICKS - 1, only=[1])
        group.deliver(vote(2, 1, 2))
        self.assertEqual((group[1].core.term, group[1].core.hard_state.voted_for), (2, None))
        group.tick(ELECTION_TICKS - STARTUP_ELECTION_TICKS, only=[1])
        self.assertIs(group[1].core.role, Role.FOLLOWER)
        group.tick(1, only=[1])
        self.assertIs(group[1].core.role, Role.PRE_CANDIDATE)

    def test_a_candidate_increments_its_term_and_requests_votes(self) -> None:
        """Section 5.2: a candidate increments its term, votes for itself, and requests all other votes in parallel."""
        group = Group(5)
        group[1].core.campaign()
        group.settle(lambda message: isinstance(message, (PreVote, PreVoteReply)))
        self.assertEqual(group[1].core.hard_state, HardState(1, member(1)))
        group[1].tick()
        asked: list[int] = []
        group[1].core.campaign()
        group.settle(lambda m: not isinstance(m, Vote) or bool(asked.append(m.to.replica)))
        self.assertEqual(asked, [2, 3, 4, 5])

    def test_a_majority_wins(self) -> None:
        """Section 5.2: a candidate needs votes from a majority of the whole group. Exactly half is not enough."""
        for size in SIZES:
            for others in range(size):
                group = Group(size)
                group[1].core.campaign()
                group.settle(lambda message: isinstance(message, (PreVote, PreVoteReply)))
                for number in range(2, 2 + others):
                    group[1].step(make_message(VoteReply, number, 1, term=1, granted=True))
                wins = 2 * (others + 1) > size
                self.assertEqual(group[1].core.role is Role.LEADER, wins, (size, others))

    def test_a_vote_counts_once(self) -> None:
        """Messages may be duplicated, and a vote that counted twice could complete a false majority."""
        group = Group(5)
        group[1].core.campaign()
        group.settle(lambda message: isinstance(message, (PreVote, PreVoteReply)))
        for _ in range(5):
            group[1].step(make_message(VoteReply, 2, 1, term=1, granted=True))
        self.assertIs(group[1].core.role, Role.CANDIDATE)

    def test_one_vote_per_term_first_come_first_served(self) -> None:
        """Section 5.2: a server votes for at most one candidate per term, and repeats its vote if that candidate
        retries.
        """
        group = Group(3)
        for sender, granted in ((2, True), (3, False), (2, True)):
            group.deliver(vote(sender, 1, 1))
            group.write()
            (reply,) = group.network
            group.network.clear()
            self.assertEqual((reply.to, reply.term, reply.granted), (member(sender), 1, granted))
        group.deliver(vote(3, 1, 2))
        group.write()
        self.assertTrue(group.network[0].granted)

    def test_no_vote_in_a_term_whose_leader_is_known(self) -> None:
        group = Group(3)
        group.deliver(heartbeat(2, 1, 1))
        group.settle(lambda message: False)
        group.deliver(vote(3, 1, 1, 9, 1))
        self.assertIsNone(group[1].core.hard_state.voted_for)

    def test_a_candidate_follows_the_leader_of_its_term(self) -> None:
        """Section 5.2: a candidate follows a leader whose term is at least its own, and ignores an older one."""
        for term, follows in ((0, False), (1, True), (2, True)):
            group = Group(3)
            group[1].core.campaign()
            group.settle(lambda message: isinstance(message, (PreVote, PreVoteReply)))
            group[1].step(heartbeat(2, 1, term))
            self.assertEqual(group[1].core.role, Role.FOLLOWER if follows else Role.CANDIDATE)

    def test_a_split_vote_leads_to_another_election(self) -> None:
        """Section 5.2: if no candidate wins a majority, each times out and starts an election in a new term."""
        group = Group(4)
        for number in (1, 2):
            group[number].core.campaign()
        group.settle(
            lambda message: (
                not isinstance(message, Vote)
                or {message.sender, message.to} not in [{member(1), member(4)}, {member(2), member(3)}]
            )
        )
        self.assertEqual(group.leaders, [])
        self.assertEqual([group[number].core.term for number in (1, 2)], [1, 1])
        group.tick(ELECTION, only=[2])
        group.settle()
        self.assertEqual((group.leader.core.member, group.leader.core.term), (member(2), 2))

    def test_a_new_leader_announces_itself(self) -> None:
        """Section 5.2: a new leader immediately sends heartbeats, which prevent further elections."""
        group = Group(5)
        group.elect(1)
        for number in range(2, 6):
            self.assertEqual((group[number].core.leader, group[number].core.term), (member(1), 1))

    def test_an_idle_leader_sends_heartbeats(self) -> None:
        """Section 5.2: an idle leader sends heartbeats often enough to prevent election timeouts."""
        group = Group(3)
        group.elect(1)
        group.tick(HEARTBEAT_TICKS)
        self.assertEqual([message.to for message in group.sent(Heartbeat)], [member(2), member(3)])
        group.run(10 * ELECTION)
        self.assertEqual((group.leader.core.member, group.leader.core.term), (member(1), 1))

    def test_groups_of_every_size_elect_and_commit(self) -> None:
        """Sections 5.2 and 5.3: this holds even while the largest tolerable minority is down."""
        for size in SIZES:
            away = range(size, size - (size - 1) // 2, -1)
            group = Group(size)
            leader = group.elect(1, without(*away))
            leader.core.propose(b"value")
            group.settle(without(*away))
            self.assertEqual(leader.payloads, [b"value"])
            group.run(ELECTION)
            for node in group.nodes.values():
                self.assertEqual(node.payloads, [b"value"], (size, node.core.member))

    def test_a_single_voter_elects_itself_immediately(self) -> None:
        group = Group(1)
        group[1].core.campaign()
        group.settle()
        self.assertIs(group[1].core.role, Role.LEADER)
        self.assertEqual(group[1].core.commit_index, 1)


class UpToDateTest(SynchronousTestCase):
    """Only a replica with all committed entries can win an election (5.4.1)."""

    def test_a_voter_compares_logs(self) -> None:
        """Section 5.4.1: the log with the later last term is more up-to-date. If these are equal, the longer log is."""
        for last_index, last_term, granted in (
            (3, 2, True),
            (4, 2, True),
            (2, 2, False),
            (1, 3, True),
            (9, 1, False),
            (0, 0, False),
        ):
            for message in (vote(2, 1, 3, last_index, last_term), pre_vote(2, 1, 2, last_index, last_term)):
                group = Group(3)
                group.load(1, [1, 1, 2])
                group.deliver(message)
                group.write()
                (reply,) = group.network
                self.assertEqual(reply.granted, granted, (last_index, last_term))

    def test_a_candidate_without_a_committed_entry_cannot_win(self) -> None:
        """Sections 5.4.1 and 5.4.3: every committed entry is on a majority, so every election quorum includes a
        copy.
        """
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"kept")
        group.settle(without(3))
        group.tick(ELECTION_TICKS, only=[2])
        group.network.clear()
        for _ in range(3):
            group[3].core.campaign()
            group.settle(without(1))
            self.assertIs(group[3].core.role, Role.PRE_CANDIDATE)
        group[2].core.campaign()
        group.settle(without(1))
        group.run(HEARTBEAT_TICKS, without(1))
        self.assertEqual((group.leader.core.member, group[3].payloads), (member(2), [b"kept"]))


class PreVoteTest(SynchronousTestCase):
    """A replica increments its term only if a majority would vote for it (dissertation 9.6)."""

    def test_a_pre_vote_changes_no_hard_state(self) -> None:
        """Section 9.6: a PreVote changes neither the term nor the vote of any replica."""
        group = Group(3)
        group[1].core.campaign()
        group.collect()
        self.assertEqual([message.campaign_term for message in group.sent(PreVote)], [1, 1])
        group.deliver(group.sent(PreVote, to=2)[0])
        for number in (1, 2):
            self.assertEqual(group[number].core.hard_state, HardState())
            self.assertIsNone(group[number].writing)
        group.deliver(group.sent(PreVoteReply, to=1)[0])
        self.assertEqual(group[1].core.hard_state, HardState(1, member(1)))

    def test_a_pre_votes_term_is_not_adopted(self) -> None:
        """The sender's term may be much higher. If the leader adopted it, a mere PreVote would depose it."""
        group = Group(3)
        group.elect(1)
        for number in (1, 2):
            group.deliver(pre_vote(3, number, 7, 9, 9))
            self.assertEqual(group[number].core.hard_state.term, 1)
        self.assertIs(group[1].core.role, Role.LEADER)

    def test_a_majority_is_needed(self) -> None:
        group = Group(5)
        group[1].core.campaign()
        for number, granted in ((2, True), (2, True), (3, False), (4, False)):
            group[1].step(make_message(PreVoteReply, number, 1, term=0, campaign_term=1, granted=granted))
            self.assertIs(group[1].core.role, Role.PRE_CANDIDATE)
        group[1].step(make_message(PreVoteReply, 5, 1, term=0, campaign_term=1, granted=True))
        self.assertIs(group[1].core.role, Role.CANDIDATE)

    def test_a_reply_for_another_campaign_does_not_count(self) -> None:
        group = Group(3)
        group.load(1, [], term=4)
        group[1].core.campaign()
        group[1].step(make_message(PreVoteReply, 2, 1, term=3, campaign_term=4, granted=True))
        self.assertIs(group[1].core.role, Role.PRE_CANDIDATE)

    def test_a_pre_vote_is_rejected_while_the_leader_is_live(self) -> None:
        """Sections 9.6 and 4.2.3: the leader rejects it, as do followers that heard from it within the minimum
        timeout.
        """
        group = Group(3)
        group.elect(1)
        group.tick(ELECTION_TICKS - 1, only=[2])
        for number in (1, 2):
            group.deliver(pre_vote(3, number, 1, 9, 9))
        self.assertEqual([message.granted for message in group.sent(PreVoteReply)], [False, False])
        group.tick(1, only=[2])
        group.network.clear()
        group.deliver(pre_vote(3, 2, 1, 9, 9))
        self.assertTrue(group.sent(PreVoteReply)[0].granted)

    def test_a_rejoining_replica_does_not_depose_the_leader(self) -> None:
        """Section 9.6: a server that rejoins after a network partition does not depose the leader."""
        group = Group(5)
        group.elect(1)
        group.run(5 * ELECTION, without(5))
        self.assertEqual((group[5].core.role, group[5].core.term), (Role.PRE_CANDIDATE, 1))
        group.run(ELECTION)
        self.assertEqual((group.leader.core.member, group.leader.core.term), (member(1), 1))
        self.assertEqual(group[5].core.leader, member(1))

    def test_a_replica_with_a_higher_term_can_rejoin(self) -> None:
        """A partitioned member may have a higher term, if it won a PreVote just before the partition.

        It then ignores the leader's older term, and the others reject its PreVotes because they have a live leader.
        Unless the leader learns of the higher term, the member is excluded forever.
        """
        group = Group(3)
        group.elect(1)
        group.load(3, [], term=8)
        group.run(4 * ELECTION)
        self.assertGreater(group.leader.core.term, 8)
        self.assertEqual(group[3].core.leader, group.leader.core.member)

    def test_a_stale_pre_candidate_learns_the_current_term(self) -> None:
        """Otherwise no election could succeed: replica 1 has the longer log but is in term 1, replica 2 is in term 5,
        and replica 3 is down.
        """
        group = Group(3)
        group.load(1, [1, 1])
        group.load(2, [1], term=5)
        group.run(4 * ELECTION, without(3))
        self.assertEqual(group.leader.core.member, member(1))


class CheckQuorumTest(SynchronousTestCase):
    """A leader without a quorum steps down (dissertation 6.2); one with a quorum is not deposed (4.2.3)."""

    def test_an_isolated_leader_steps_down(self) -> None:
        """Section 6.2: a leader steps down if no majority responds within an election timeout."""
        for size in SIZES[1:]:
            group = Group(size)
            group.elect(1)
            group.run(ELECTION, without(1))
            self.assertIs(group[1].core.role, Role.FOLLOWER)
            self.assertIsNone(group[1].core.leader)

    def test_a_leader_that_receives_no_replies_steps_down(self) -> None:
        """The leader's heartbeats arrive and suppress elections, but the replies are lost."""
        group = Group(3, draw=Random(1).randrange)
        group.elect(1)
        group.run(5 * ELECTION, lambda message: message.to != member(1))
        self.assertIsNot(group[1].core.role, Role.LEADER)
        self.assertNotEqual(group.leader.core.member, member(1))

    def test_a_leader_with_a_quorum_stays(self) -> None:
        group = Group(5)
        group.elect(1)
        group.run(5 * ELECTION, without(4, 5))
        self.assertEqual((group.leader.core.member, group.leader.core.term), (member(1), 1))

    def test_learners_do_not_count_for_check_quorum(self) -> None:
        group = Group(5, learners=[4, 5])
        group.elect(1)
        group.run(ELECTION, without(2, 3))
        self.assertEqual(group.leaders, [])

    def test_a_vote_is_ignored_while_the_leader_is_live(self) -> None:
        """Section 4.2.3: a replica ignores a Vote if it has heard from a leader within the minimum timeout."""
        group = Group(3)
        group.elect(1)
        for number in (1, 2):
            group.deliver(vote(3, number, 7, 9, 9))
            self.assertEqual(group[number].core.term, 1)
        self.assertEqual(group.network, [])
        group.tick(ELECTION_TICKS, only=[2])
        group.network.clear()
        group.deliver(vote(3, 2, 7, 9, 9))
        self.assertEqual(group[2].core.hard_state, HardState(7, member(3)))
