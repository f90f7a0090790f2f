"""Log replication: section 5.3 of the paper, and per-peer flow control."""

from collections.abc import Iterable

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, HEARTBEAT_TICKS, Bounds
from madkv.raft.configuration import Configuration
from madkv.raft.leadership import SHORT_PROBE_BYTES
from madkv.raft.messages import Append, AppendRefusal, AppendReply, Entry, Heartbeat, HeartbeatReply, Message
from madkv.raft.progress import Flow
from tests.raft import group as group_module
from tests.raft.group import Group, entry, make_message, members, without
from tools.sim.cores.group import ELECTION, Node, member


def append(
    term: int, previous: tuple[int, int], terms: Iterable[int] = (), commit: int = 0, sender: int = 2
) -> Message:
    """Return an Append to member 1 with entries of these terms. `previous` is the preceding (index, term)."""
    entries = tuple(entry(index, each) for index, each in enumerate(terms, previous[0] + 1))
    fields = {"previous_index": previous[0], "previous_term": previous[1], "entries": entries, "commit_index": commit}
    return make_message(Append, sender, 1, term=term, **fields)


def terms(node: Node) -> list[int | None]:
    log = node.core.log
    return [log.term_of(index) for index in range(1, log.last_index + 1)]


class FollowerTest(SynchronousTestCase):
    """How a follower handles an Append (Figure 2, AppendEntries, receiver)."""

    def follower(self, *log: int) -> tuple[Group, Node]:
        group = Group(3)
        return group, group.load(1, log)

    def test_a_failed_consistency_check_is_rejected(self) -> None:
        """Section 5.3: a follower rejects an Append unless its log has the previous index with the previous term."""
        for previous, fits in (((0, 0), True), ((2, 1), True), ((2, 2), False), ((3, 2), False), ((1, 1), True)):
            group, node = self.follower(1, 1)
            group.deliver(append(3, previous, [3]))
            group.settle(lambda message: False)
            self.assertEqual(node.core.log.term_of(previous[0] + 1) == 3, fits, previous)
            self.assertEqual(len(node.disk.log), previous[0] + 1 if fits else 2)

    def test_a_conflict_removes_the_entry_and_all_after_it(self) -> None:
        """Section 5.3: an entry with the same index as a new one but a different term is removed with all that
        follow.
        """
        group, node = self.follower(1, 1, 2, 2, 2)
        group.deliver(append(3, (2, 1), [3]))
        self.assertEqual(terms(node), [1, 1, 3])
        group.write()
        self.assertEqual([each.term for each in node.disk.log], [1, 1, 3])

    def test_nothing_is_truncated_without_a_conflict(self) -> None:
        """Section 5.3: an Append may be delayed. Entries from later Appends, possibly acknowledged already, must
        stay.
        """
        group, node = self.follower()
        group.deliver(append(1, (0, 0), [1, 1, 1]))
        for late in (append(1, (0, 0), [1]), append(1, (0, 0), [1, 1]), append(1, (1, 1)), append(1, (1, 1), [1])):
            group.deliver(late)
            self.assertEqual(terms(node), [1, 1, 1])

    def test_an_append_may_overlap_existing_entries(self) -> None:
        group, node = self.follower(1, 1, 2)
        group.deliver(append(3, (1, 1), [1, 2, 3]))
        self.assertEqual(terms(node), [1, 1, 2, 3])

    def test_a_malformed_append_is_dropped(self) -> None:
        """The entries have a gap, a decreasing term, or a term above the message's. The whole message is ignored."""
        gap = (entry(1, 1), entry(3, 1))
        back = (entry(1, 3), entry(2, 2))
        ahead = (entry(1, 3), entry(2, 9))
        for entries in (gap, back, ahead, (entry(2, 1),)):
            group = Group(3)
            fields = {"previous_index": 0, "previous_term": 0, "commit_index": 0}
            group.deliver(make_message(Append, 2, 1, term=5, entries=entries, **fields))
            self.assertEqual(group[1].core.log.last_index, 0)
            group.settle(lambda message: False)
            self.assertEqual(group.sent(AppendReply), [])

    def test_appends_are_idempotent(self) -> None:
        """Section 5.3: Appends are idempotent, so a leader can retry unanswered ones."""
        group, node = self.follower()
        for _ in range(2):
            group.deliver(append(1, (0, 0), [1, 1], commit=2))
            group.write()
        self.assertEqual((terms(node), node.core.commit_index, len(node.applied)), ([1, 1], 2, 2))
        self.assertEqual([reply.match_index for reply in group.sent(AppendReply)], [2, 2])

    def test_only_verified_entries_are_acknowledged(self) -> None:
        """The follower does not acknowledge its whole log, because later entries may be from another leader."""
        group, _ = self.follower(1, 1, 1, 1)
        group.deliver(append(2, (1, 1), [1]))
        group.write()
        self.assertEqual([reply.match_index for reply in group.sent(AppendReply)], [2])

    def test_committed_entries_skip_the_consistency_check(self) -> None:
        """A delayed Append of committed entries is answered with the commit index, up to which the logs match."""
        group, node = self.follower(1, 1, 1)
        group.deliver(append(2, (3, 1), [], commit=3))
        group.settle(lambda message: False)
        group.deliver(append(2, (0, 0), [1]))
        group.collect()
        self.assertEqual([reply.match_index for reply in group.sent(AppendReply)], [3])
        group.deliver(append(2, (1, 1), [1, 1, 2]))
        self.assertEqual(terms(node), [1, 1, 1, 2])

    def test_a_refusal_skips_whole_terms(self) -> None:
        """End of section 5.3: the follower's hint saves the leader from backing off one entry at a time."""
        group, _ = self.follower(1, 1, 2, 2, 2, 2, 2)
        group.deliver(append(4, (7, 1)))
        group.write()
        (refusal,) = group.sent(AppendRefusal)
        self.assertEqual((refusal.hint_index, refusal.hint_term), (2, 1))

    def test_a_refusal_does_not_wait_for_the_disk(self) -> None:
        """A rejection promises nothing, so the leader can keep probing while a slow disk is busy."""
        group, node = self.follower()
        group.deliver(append(1, (0, 0), [1]))
        group.write()
        group.deliver(append(1, (1, 1), [1]))
        self.assertTrue(node.writing)
        group.deliver(append(1, (9, 1)))
        self.assertEqual([refusal.hint_index for refusal in group.sent(AppendRefusal)], [2])

    def test_held_acknowledgements_are_coalesced(self) -> None:
        """A hundred Appends during one disk write produce a single reply, with the highest index."""
        group, node = self.follower()
        group.deliver(append(1, (0, 0), [1]))
        group.write()
        group.network.clear()
        for index in range(1, 100):
            group.deliver(append(1, (index, 1), [1]))
        group.deliver(append(1, (1, 1), [1]))
        self.assertTrue(node.writing)
        group.write()
        group.write()
        self.assertEqual([reply.match_index for reply in group.sent(AppendReply)], [2, 100])


class FigureSevenTest(SynchronousTestCase):
    """Figure 7: a leader brings every follower's log into line with its own."""

    LEADER = (1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
    FOLLOWERS = (
        (1, 1, 1, 4, 4, 5, 5, 6, 6),
        (1, 1, 1, 4),
        (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
        (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
        (1, 1, 1, 4, 4, 4, 4),
        (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
        (),
        (2, 2),
    )

    def test_a_leader_makes_the_logs_equal(self) -> None:
        """Section 5.3: the leader finds the last index at which the logs match, and overwrites everything after it."""
        for log in self.FOLLOWERS:
            group = Group(3)
            group.load(1, self.LEADER)
            group.load(2, self.LEADER)
            group.load(3, log, term=7)
            group.load(1, self.LEADER, term=7)
            leader = group.elect(1, without(3))
            group.run(2 * ELECTION_TICKS)
            self.assertEqual(terms(leader), [*self.LEADER, leader.core.term])
            self.assertEqual(terms(group[3]), terms(leader))
            self.assertEqual(group[3].disk.log, leader.disk.log)
            self.assertEqual(group[3].core.commit_index, leader.core.commit_index)

    def test_back_off_takes_one_message_per_term(self) -> None:
        """End of section 5.3: there is one rejection per conflicting term."""
        group = Group(3)
        group.load(3, [1, *[2] * 200, *[3] * 200])
        for number in (1, 2):
            group.load(number, [1, *[4] * 300], term=4)
        group.elect(1, without(3))
        refusals = 0

        def count(message: Message) -> bool:
            nonlocal refusals
            refusals += isinstance(message, AppendRefusal)
            return True

        group.run(2 * ELECTION_TICKS, count)
        self.assertEqual(terms(group[3]), terms(group[1]))
        self.assertLessEqual(refusals, 3)


class LeaderTest(SynchronousTestCase):
    """The leader's side, on a network that drops, duplicates and reorders messages."""

    def test_a_leader_appends_and_never_overwrites(self) -> None:
        """Section 5.3, Leader Append-Only: a new leader keeps all its entries, even if they were not committed."""
        group = Group(3)
        group.load(1, [1, 2, 2])
        leader = group.elect(1)
        self.assertEqual(terms(leader), [1, 2, 2, 3])

    def test_entries_are_sent_before_the_leader_has_persisted_them(self) -> None:
        """Dissertation 10.2.1: the leader writes to its disk in parallel with the followers."""
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"value")
        group.collect()
        self.assertTrue(leader.writing)
        self.assertTrue(group.sent(Append))

    def test_one_batch_is_in_flight_at_a_time(self) -> None:
        """Entries proposed during a batch share the next one: one message and one write per member (10.2.2)."""
        group = Group(3)
        leader = group.elect(1)
        sent = []
        for number in range(5):
            leader.core.propose(b"%d" % number)
            group.collect()
        self.assertEqual(len(leader.writing.entries if leader.writing else ()), 1)

        def note(message: Message) -> bool:
            if isinstance(message, Append) and message.to == member(2):
                sent.append((message.previous_index, len(message.entries)))
            return True

        group.settle(note)
        self.assertEqual(sent, [(1, 1), (2, 4)])
        self.assertEqual(leader.core.commit_index, 6)

    def test_a_lagging_peer_catches_up_during_a_batch(self) -> None:
        """Replica 2 is unresponsive, so the batch is stuck. Replica 3 returns, catches up, and completes the quorum."""
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"committed without 3")
        group.settle(without(3))
        leader.core.propose(b"sent")
        group.collect()
        group.network.clear()
        group.write()
        leader.core.propose(b"waits")
        group.run(2 * HEARTBEAT_TICKS, without(2))
        self.assertEqual(leader.core.commit_index, 4)
        self.assertEqual(group[3].core.log.last_index, 4)

    def test_bytes_in_flight_are_bounded(self) -> None:
        """A slow peer does not affect the others, and the bytes in flight to it are limited."""
        self.patch(group_module, "BOUNDS", Bounds(append_bytes=1000, in_flight_bytes=5000))
        group = Group(3)
        leader = group.elect(1)
        for _ in range(100):
            leader.core.propose(bytes(100))
        group.settle(without(3))
        progress = leader.core.progress[member(3)]
        self.assertEqual(leader.core.commit_index, 101)
        self.assertLess(progress.in_flight_bytes, 5000 + 1000 + 228)
        group.run(5 * HEARTBEAT_TICKS)
        self.assertEqual((progress.match_index, progress.in_flight_bytes), (101, 0))

    def test_a_voter_that_has_fallen_behind_gets_small_steps_that_outpace_the_writers(self) -> None:
        self.patch(group_module, "BOUNDS", Bounds(catch_up_bytes=1000))
        for latest_bytes, step_bytes in (100, 1000), (2000, 4000):
            group = Group(3)
            leader = group.elect(1)
            for size_bytes in [100] * 200 + [latest_bytes]:
                leader.core.propose(bytes(size_bytes))
            group.run(5 * HEARTBEAT_TICKS, without(3))
            progress = leader.core.progress[member(3)]
            progress.replicate()
            sent = [each for each in leader.core.ready().messages if isinstance(each, Append)]
            self.assertApproximates(sum(entry.size_bytes for each in sent for entry in each.entries), step_bytes, 500)
            self.assertTrue(leader.core.leading.has_more_to_send, "the next step must not wait for a reply")
            group.run(5 * HEARTBEAT_TICKS)
            self.assertEqual(progress.match_index, leader.core.log.last_index)

    def test_a_learner_that_has_fallen_behind_gets_whole_appends(self) -> None:
        self.patch(group_module, "BOUNDS", Bounds(catch_up_bytes=1000))
        group = Group(3)
        leader = group.elect(1)
        leader.core.leading.propose_configuration(
            Configuration(frozenset({member(1), member(2)}), frozenset({member(3)}))
        )
        for _ in range(20):
            leader.core.propose(bytes(100))
        group.run(5 * HEARTBEAT_TICKS, without(3))
        leader.core.progress[member(3)].replicate()
        (append,) = [each for each in leader.core.ready().messages if isinstance(each, Append)]
        self.assertEqual(append.entries[-1].index, leader.core.log.last_index)

    def test_a_lost_append_is_sent_again(self) -> None:
        """Section 5.3: a leader retries indefinitely, even without new proposals."""
        for lost in (Append, AppendReply):
            group = Group(3)
            leader = group.elect(1)
            leader.core.propose(b"value")
            group.settle(lambda message, lost=lost: not isinstance(message, lost))
            self.assertEqual(leader.payloads, [])
            group.run(3 * HEARTBEAT_TICKS)
            for node in group.nodes.values():
                self.assertEqual(node.payloads, [b"value"], (lost, node.core.member))

    def test_a_lost_probe_is_sent_again(self) -> None:
        group = Group(2)
        group.load(1, [1, 1, 1])
        leader = group.elect(1, lambda message: not isinstance(message, (Append, AppendReply)))
        for lost in (Append, AppendRefusal, AppendReply):
            group.run(2 * HEARTBEAT_TICKS, lambda message, lost=lost: not isinstance(message, lost))
        group.run(2 * HEARTBEAT_TICKS)
        self.assertEqual(terms(group[2]), terms(leader))

    def test_the_entries_of_a_long_probe_in_transit_are_not_sent_again(self) -> None:
        """On a slow link, they take longer than a heartbeat interval, and each copy would delay the next entries."""
        group = Group(3)
        leader = group.elect(1, without(3))
        leader.core.propose(bytes(SHORT_PROBE_BYTES))
        sent = []
        for _ in range(ELECTION):
            group.tick()
            sent += group.sent(Append, to=3)
            group.settle(lambda message: not (isinstance(message, Append) and message.to == member(3)))
        self.assertEqual([len(message.entries) for message in sent[:3]], [2, 0, 0])
        group.run(2 * HEARTBEAT_TICKS)
        self.assertEqual(terms(group[3]), terms(leader))

    def test_a_gap_is_found_by_the_next_append(self) -> None:
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"lost")
        group.settle(without(3))
        leader.core.propose(b"next")
        group.settle()
        group.run(1)
        self.assertEqual(terms(group[3]), terms(leader))

    def test_a_restarted_follower_catches_up(self) -> None:
        """Section 5.5: after a follower's restart, the leader continues from the last entry on its disk."""
        group = Group(3)
        leader = group.elect(1)
        for number in range(10):
            leader.core.propose(b"%d" % number)
        group.collect()
        group.restart(3)
        group.run(ELECTION_TICKS)
        self.assertEqual(group[3].payloads, leader.payloads)
        self.assertEqual(len(leader.payloads), 10)

    def test_stale_or_duplicate_replies_are_ignored(self) -> None:
        """Match indexes never decrease. A stale reply must not cause a retransmission or undo a commit."""
        group = Group(3)
        leader = group.elect(1)
        for number in range(5):
            leader.core.propose(b"%d" % number)
        group.settle()
        progress = leader.core.progress[member(2)]
        before = (progress.match_index, progress.next_index, progress.flow, leader.core.commit_index)
        self.assertEqual(before, (6, 7, Flow.REPLICATE, 6))
        for index in (0, 3, 6):
            group.deliver(make_message(AppendReply, 2, 1, term=1, match_index=index))
            group.deliver(make_message(AppendRefusal, 2, 1, term=1, previous_index=index, hint_index=0, hint_term=0))
        self.assertEqual((progress.match_index, progress.next_index, progress.flow, leader.core.commit_index), before)
        self.assertEqual(group.network, [])

    def test_an_unresponsive_peer_receives_only_heartbeats(self) -> None:
        group = Group(3)
        leader = group.elect(1, without(3))
        leader.core.propose(bytes(1000))
        group.run(ELECTION, without(3))
        sent = []
        for _ in range(ELECTION):
            group.tick()
            sent += group.sent(Message, to=3)
            group.settle(without(3))
        self.assertEqual({type(message) for message in sent}, {Heartbeat})
        group.run(2 * HEARTBEAT_TICKS)
        self.assertEqual(terms(group[3]), terms(leader))

    def test_heartbeats_are_answered_while_the_disk_is_busy(self) -> None:
        """Otherwise, a slow follower's disk could depose the leader or delay reads."""
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"value")
        group.collect()
        for message in group.sent(Append, to=2):
            group.deliver(message)
        group.network.clear()
        self.assertTrue(group[2].writing)
        group.tick(HEARTBEAT_TICKS)
        for message in group.sent(Heartbeat, to=2):
            group.deliver(message)
        self.assertEqual(len(group.sent(HeartbeatReply)), 1)

    def test_log_matching_holds(self) -> None:
        """Section 5.3, Log Matching: two logs with the same term at an index are identical up to that index."""
        group = Group(3)
        for number, log in ((1, [1, 1, 2, 2]), (2, [1, 1, 2]), (3, [1, 1, 1, 1])):
            group.load(number, log)
        group.elect(1)
        group.run(ELECTION_TICKS)
        logs = [node.disk.log for node in group.nodes.values()]
        self.assertEqual(logs[0], logs[1])
        self.assertEqual(logs[0], logs[2])

    def test_only_a_leader_takes_proposals(self) -> None:
        group = Group(3)
        self.assertIsNone(group[1].core.propose(b""))
        group.elect(1)
        self.assertIsNone(group[2].core.propose(b""))
        self.assertEqual(group[1].core.propose(b""), 2)

    def test_a_second_ready_is_empty(self) -> None:
        group = Group(3)
        leader = group.elect(1)
        leader.core.propose(b"value")
        group.collect()
        for node in group.nodes.values():
            self.assertFalse(node.core.ready())

    def test_peers_are_served_in_a_deterministic_order(self) -> None:
        """The order must not depend on hashes, which vary by process, or seeds would not be reproducible."""
        group = Group(9)
        leader = group.elect(1)
        leader.core.leading.broadcast_batch()
        leader.core.propose(b"value")
        group.collect()
        self.assertEqual([message.to.replica for message in group.sent(Append)], list(range(2, 10)))

    def test_lagging_peers_are_served_round_robin_across_readys(self) -> None:
        """Reading entries for all peers at once could outlast an election timeout, so they are served round-robin."""
        self.patch(group_module, "BOUNDS", Bounds(append_entries=2, ready_entries=5))
        group = Group(5)
        leader = group.elect(1)
        for _ in range(30):
            leader.core.propose(b"value")
        served: list[int] = []
        while ready := leader.core.ready():
            appends = [message for message in ready.messages if isinstance(message, Append)]
            self.assertLessEqual(sum(len(message.entries) for message in appends), 5 + 1)
            self.assertLessEqual(max((len(message.entries) for message in appends), default=0), 2)
            served += sorted({message.to.replica for message in appends})
            if not leader.core.leading.has_more_to_send:
                break
        self.assertEqual(served, [2, 3, 4, 5] * 5)
        for progress in leader.core.progress.values():
            self.assertEqual(progress.next_index, 32)

    def test_removing_the_last_peer_clears_has_more_to_send(self) -> None:
        """Otherwise the driver would poll for another Ready in a busy loop."""
        self.patch(group_module, "BOUNDS", Bounds(append_entries=1, ready_entries=2))
        group = Group(2, learners=[2])
        leader = group.elect(1)
        for _ in range(30):
            leader.core.propose(b"value")
        leader.core.ready()
        self.assertTrue(leader.core.leading.has_more_to_send)
        leader.core.leading.propose_configuration(Configuration(members(1)))
        self.assertFalse(leader.core.leading.has_more_to_send)

    def test_bytes_per_ready_are_bounded(self) -> None:
        self.patch(group_module, "BOUNDS", Bounds(append_bytes=1000, ready_bytes=1500))
        group = Group(5)
        leader = group.elect(1)
        for _ in range(30):
            leader.core.propose(bytes(100))
        sizes = []
        for _ in range(100):
            messages = leader.core.ready().messages
            appends = [message for message in messages if isinstance(message, Append)]
            sizes.append(sum(entry.size_bytes for message in appends for entry in message.entries))
        self.assertLess(max(sizes), 1500 + 1000 + 228)
        self.assertFalse(leader.core.leading.has_more_to_send)
        for progress in leader.core.progress.values():
            self.assertEqual(progress.next_index, 32)

    def test_a_long_log_is_sent_in_bounded_appends(self) -> None:
        """A follower that is far behind receives everything, in messages of bounded size."""
        self.patch(group_module, "BOUNDS", Bounds(append_bytes=300))
        group = Group(3)
        leader = group.elect(1, without(3))
        for _ in range(50):
            leader.core.propose(bytes(30))
        group.settle(without(3))
        sizes: list[tuple[Entry, ...]] = []
        group.run(4 * HEARTBEAT_TICKS, lambda m: not isinstance(m, Append) or not sizes.append(m.entries))
        self.assertEqual(terms(group[3]), terms(leader))
        self.assertLessEqual(max(map(len, sizes)), 4)
