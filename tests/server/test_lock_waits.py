"""Calls that meet a part of a transaction across partitions: they wait for its end, but not for long."""

from types import SimpleNamespace
from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Busy, NotLeader, Rejected
from madkv.limits import VALUE_BYTES_MAX
from madkv.server.service import ServerFactory
from madkv.server.txn.lock_waits import POLL_SECONDS, STARVATION_WAITS, WAIT_SECONDS
from madkv.server.txn.resolve import PIGGYBACK_SECONDS
from madkv.storage.memory import MemoryStore
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field, join_blob
from madkv.wire.keys import encode_keys
from madkv.wire.outcomes import ASK_AGAIN, decode_outcomes
from madkv.wire.transactions import Change, Checks, Verdict, decode_verdict, encode_range_delete, encode_transaction
from madkv.wire.two_phase import (
    FORGET,
    QUERY_STATUS,
    RESOLVE_ABORT,
    RESOLVE_COMMIT,
    PreparedTransaction,
    TransactionId,
    encode_commit,
    encode_prepare,
    encode_steps,
)
from madkv.wire.writes import COMMIT, DELETE_RANGE, PREPARE, PUT, SWAP, TRANSACT, encode_writes
from tools.fixtures.connections import Client
from tools.fixtures.replicas import started_replica

PREPARED = TransactionId(7, 1, 1)


class LockedTest(SynchronousTestCase):
    """The keys a, b and c have the value 1. A part has read `a` and will set `b` to 2."""

    def setUp(self) -> None:
        self.clock = Clock()
        store = MemoryStore()
        replica = started_replica(store, self.clock)
        self.factory = ServerFactory(self.clock, replica, b"s0", b"boot")
        self.factory.lock_waits.attach(replica.state_machine)
        self.factory.watches.attach(replica, b"log")
        self.client, self.other = Client(self.factory), Client(self.factory)
        self.session = int(self.client.call(codec.OPEN_SESSION, field(b"client_id", b"c" * 16))[b"session"])
        self.number = 0
        self.write(*[(PUT, key, b"1") for key in (b"a", b"b", b"c")])
        checks = Checks()
        checks.value_check(b"a", b"1")
        part = encode_prepare(PreparedTransaction(PREPARED, 1, checks, [Change(b"b", b"2")]))
        self.assertEqual(decode_verdict(self.write((PREPARE, b"a", part))[0]), Verdict())

    def tearDown(self) -> None:
        for protocol in list(self.factory.connections):
            protocol.connectionLost()
        self.clock.advance(POLL_SECONDS)
        self.assertEqual(self.clock.getDelayedCalls(), [])
        self.assertEqual(self.factory.in_flight.count, 0)

    def send(self, *writes: tuple[int, bytes, bytes]) -> None:
        numbered = []
        for write in writes:
            self.number += 1
            numbered.append((write[0], self.number, *write[1:]))
        self.client.send(codec.WRITE, blob(b"writes", encode_writes(self.session, 1, numbered)))

    def outcomes(self, count: int = 1) -> list[Any]:
        (answer,) = self.client.answers()
        return decode_outcomes(codec.take_answer_blob(answer, b"outcomes"), count)

    def write(self, *writes: tuple[int, bytes, bytes]) -> list[Any]:
        self.send(*writes)
        return self.outcomes(len(writes))

    def settle(self, *steps: tuple[int, TransactionId]) -> Box:
        return self.other.call(codec.SETTLE, blob(b"steps", encode_steps(steps)))

    def test_reads_wait_for_the_new_value(self) -> None:
        every = field(b"start", b"a") + field(b"end", b"z")
        for command, fields in (
            (codec.GET, field(b"key", b"b")),
            (codec.READ, blob(b"keys", encode_keys([b"b"]))),
            (codec.SCAN, every),
            (codec.PAGE, field(b"start", b"")),
            (codec.PAGE, field(b"start", b"") + field(b"reverse", b"True")),
            (codec.PAGE, field(b"start", b"b")),
        ):
            self.client.send(command, fields)
        self.assertEqual(self.client.answers(), [])
        self.assertEqual(len(self.factory.lock_waits), 6)
        self.settle((RESOLVE_COMMIT, PREPARED))
        value, values, *pages = self.client.answers()
        self.assertEqual(value[b"value"], b"2")
        self.assertEqual(decode_outcomes(values[b"outcomes"], 1), [b"2"])
        for page in pages:
            self.assertIn((b"b", b"2"), codec.decode_pairs(codec.take_answer_blob(page, b"pairs")))

    def test_parts_that_follow_each_other_do_not_keep_a_scan_waiting(self) -> None:
        """There is always another one when the last one ends."""
        self.other.send(codec.SCAN, field(b"start", b"a") + field(b"end", b"z"))
        last = PREPARED
        for number, key in enumerate([b"c", b"b"] * STARVATION_WAITS, 2):
            part = PreparedTransaction(TransactionId(7, 1, number), 1, Checks(), [Change(key, b"%d" % number)])
            outcomes = self.write((PREPARE, key, encode_prepare(part)), (PUT, b"d", b"1"))
            self.assertEqual(self.other.answers(), [])
            if outcomes[1] is ASK_AGAIN:
                break
            self.other.send(codec.SETTLE, blob(b"steps", encode_steps([(RESOLVE_COMMIT, last)])))
            self.other.answers()
            last = part.transaction
        self.assertEqual(decode_verdict(outcomes[0]), Verdict(conflict=key))
        self.assertEqual(number, 2 + STARVATION_WAITS)
        elsewhere = PreparedTransaction(TransactionId(7, 1, 99), 1, Checks(), [Change(b"zz", b"")])
        self.assertEqual(decode_verdict(self.write((PREPARE, b"zz", encode_prepare(elsewhere)))[0]), Verdict())
        self.other.send(codec.SETTLE, blob(b"steps", encode_steps([(RESOLVE_COMMIT, last)])))
        self.assertIn(b"pairs", self.other.answers()[0])

    def end(self, *steps: tuple[int, TransactionId]) -> None:
        """As the client of a transaction does, which wants no answer."""
        self.other.protocol.dataReceived(codec.unanswered(codec.SETTLE, blob(b"steps", encode_steps(steps))))

    def test_a_committed_part_ends_with_the_next_write(self) -> None:
        replica = self.factory.replica
        entries = replica.last_applied
        self.end((RESOLVE_COMMIT, PREPARED))
        self.assertEqual(self.client.call(codec.GET, field(b"key", b"b"))[b"value"], b"2")
        answer = self.client.call(codec.READ, blob(b"keys", encode_keys([b"b", b"a"])))
        self.assertEqual(decode_outcomes(answer[b"outcomes"], 2), [b"2", b"1"])
        self.assertEqual(replica.last_applied, entries, "reads do not need its end")
        part = encode_prepare(PreparedTransaction(TransactionId(7, 1, 2), 1, Checks(), [Change(b"b", b"3")]))
        self.assertEqual(decode_verdict(self.write((PREPARE, b"b", part))[0]), Verdict(), "the lock is gone")
        self.assertEqual(replica.last_applied, entries + 2)
        self.client.send(codec.GET, field(b"key", b"b"))
        self.assertEqual(self.client.answers(), [], "the next part has not committed yet")

    def test_a_committed_part_ends_soon(self) -> None:
        self.end((RESOLVE_COMMIT, PREPARED))
        self.clock.advance(PIGGYBACK_SECONDS)
        self.assertFalse(self.factory.lock_waits.prepared.transactions)

    def test_reads_of_a_moment_end_committed_parts_before(self) -> None:
        """The part makes its change after this position."""
        self.end((RESOLVE_COMMIT, PREPARED))
        keys = blob(b"keys", encode_keys([b"b"])) + field(b"positioned", b"True")
        self.assertEqual(decode_outcomes(self.client.call(codec.READ, keys)[b"outcomes"], 1), [b"2"])
        self.assertFalse(self.factory.lock_waits.prepared.transactions)

    def test_a_dropped_part_ends_at_once(self) -> None:
        self.end((RESOLVE_ABORT, PREPARED))
        self.assertEqual(self.client.call(codec.GET, field(b"key", b"b"))[b"value"], b"1")

    def test_reads_of_other_keys_do_not_wait(self) -> None:
        self.assertEqual(self.client.call(codec.GET, field(b"key", b"a"))[b"value"], b"1")
        for fields in (
            field(b"start", b"c"),
            field(b"start", b"") + field(b"before", b"b"),
            field(b"start", b"") + codec.integer(b"limit", 1),
            field(b"start", b"") + codec.integer(b"limit", 1) + field(b"reverse", b"True"),
        ):
            self.assertEqual(len(codec.decode_pairs(self.client.call(codec.PAGE, fields)[b"pairs"])), 1)
        answer = self.client.call(codec.READ, blob(b"keys", encode_keys([b"b", b"a"])))
        self.assertEqual(decode_outcomes(answer[b"outcomes"], 2), [ASK_AGAIN, b"1"])

    def test_writes_wait_for_the_end(self) -> None:
        transaction = encode_transaction(Checks(), [Change(b"a", b"3")])
        for write in (
            (PUT, b"a", b"3"),
            (PUT, b"b", b"3"),
            (TRANSACT, b"a", transaction),
            (DELETE_RANGE, b"b", encode_range_delete(None)),
        ):
            self.send(write)
        self.assertEqual(self.client.answers(), [])
        self.settle((RESOLVE_ABORT, PREPARED))
        self.assertEqual(len(self.client.answers()), 4)

    def test_writes_to_other_keys_do_not_wait(self) -> None:
        self.assertEqual(self.write((PUT, b"a", b"3"), (PUT, b"c", b"3")), [ASK_AGAIN, True])

    def test_the_answer_says_whether_writes_that_must_be_sent_again_were_executed(self) -> None:
        self.write((PUT, b"c", bytes(VALUE_BYTES_MAX)))
        self.write((PUT, b"d", b"1"))
        for others, flag in (([(PUT, b"e", b"")], b"True"), ([(SWAP, b"c", b""), (SWAP, b"d", b"")], None)):
            self.send((PUT, b"a", b"3"), *others)
            (answer,) = self.client.answers()
            self.assertEqual(answer.get(b"unexecuted"), flag)

    def test_prepares_and_commits_never_wait(self) -> None:
        part = encode_prepare(PreparedTransaction(TransactionId(7, 1, 2), 1, Checks(), [Change(b"a", b"3")]))
        commit = encode_commit([1], Checks(), [Change(b"b", b"3")])
        outcomes = self.write((PREPARE, b"a", part), (COMMIT, b"b", commit))
        self.assertEqual([decode_verdict(each).conflict for each in outcomes], [b"a", b"b"])

    def test_nothing_waits_for_long(self) -> None:
        """Otherwise clients would take the server for dead. They tell their users why, and send the call again."""
        self.send((PUT, b"b", b"3"))
        self.other.send(codec.PUT, field(b"key", b"b") + blob(b"value", b"3"))
        self.other.send(codec.GET, field(b"key", b"b"))
        self.other.send(codec.WATCH, field(b"start", b"") + field(b"after", b"x"))
        self.clock.pump([POLL_SECONDS] * int(WAIT_SECONDS / POLL_SECONDS - 1))
        self.assertEqual(len(self.other.answers()), 1, "the watch, which begins again")
        self.assertEqual(self.client.answers(), [])
        self.clock.advance(POLL_SECONDS)
        (refusal,) = self.outcomes()
        self.assertIsInstance(refusal, Busy)
        self.assertEqual(str(refusal), "the key is locked by a cross-partition transaction until s7 decides it")
        self.assertEqual([answer[b"_error_code"] for answer in self.other.answers()], [b"BUSY"] * 2)

    def test_a_server_that_no_longer_leads_says_so(self) -> None:
        """The part may end on another replica, and this one may never hear of it."""
        self.send((PUT, b"b", b"3"))
        self.client.send(codec.GET, field(b"key", b"b"))

        def refuse(what: object, answered: Any) -> None:
            answered(NotLeader("another replica leads"))

        replica: Any = SimpleNamespace(leads=False, propose=refuse, peek=refuse)
        self.factory.replica = replica
        self.clock.advance(POLL_SECONDS)
        self.assertEqual([answer[b"_error_code"] for answer in self.client.answers()], [b"NOT_LEADER"] * 2)

    # --- Watches ------------------------------------------------------------------------------------------------------

    def test_a_question_for_changes_waits(self) -> None:
        """The part may have committed. A scan must not take its pairs for those of one moment."""
        everything = field(b"start", b"")
        position = self.client.call(codec.WATCH, everything)[b"position"]
        self.client.send(codec.WATCH, everything + field(b"after", position))
        self.assertEqual(self.client.answers(), [], "a part will write")
        others = field(b"start", b"c") + field(b"after", position)
        self.assertEqual(join_blob(self.other.call(codec.WATCH, others), b"changes"), b"")
        self.settle((RESOLVE_COMMIT, PREPARED))
        (answer,) = self.client.answers()
        self.assertIn(b"b", join_blob(answer, b"changes") or b"")

    # --- Settle -------------------------------------------------------------------------------------------------------

    def test_answers_to_steps(self) -> None:
        commit = encode_commit([1], Checks(), [Change(b"c", b"3")])
        self.write((COMMIT, b"c", commit))
        ids = [TransactionId(0, self.session, number) for number in (self.number, self.number + 1)]
        self.assertEqual(self.settle()[b"answers"], b"")
        self.assertEqual(self.settle(*[(QUERY_STATUS, each) for each in ids])[b"answers"], b"\1\0")
        self.assertEqual(self.settle((FORGET, ids[0]), (FORGET, ids[0]))[b"answers"], b"\0\0")

    def test_questions_for_another_partition(self) -> None:
        """Their numbers would belong to calls of other clients here."""
        for action in (QUERY_STATUS, FORGET):
            answer = self.settle((action, TransactionId(1, self.session, 9)))
            self.assertIn(b"partition 1 coordinates this transaction, not 0", answer[b"_error_description"])

    def test_a_group_below_level_4(self) -> None:
        async def require(level: int, what: str, seconds_max: float = 0) -> None:
            raise Rejected(f"{what} needs format level {level}: run finish-upgrade")

        level: Any = SimpleNamespace(level=3, is_missing=lambda level: level > 3, require=require)
        self.factory.level = level
        self.assertEqual(self.settle()[b"_error_code"], b"REFUSED")
        transaction = encode_transaction(Checks(), [Change(b"c", b"3")])
        part = encode_prepare(PreparedTransaction(TransactionId(7, 1, 2), 1, Checks(), [Change(b"c", b"3")]))
        done, put, refused = self.write((TRANSACT, b"c", transaction), (PUT, b"c", b"4"), (PREPARE, b"c", part))
        self.assertTrue(decode_verdict(done).is_done and put)
        self.assertEqual(str(refused), "a cross-partition transaction needs format level 4: run finish-upgrade")
