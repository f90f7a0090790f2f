"""Requests that hit the lock of a prepared transaction wait for its resolution, for a bounded time."""

from types import SimpleNamespace
from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Busy, NotLeader
from madkv.limits import VALUE_BYTES_MAX
from madkv.server.txn.lock_waits import POLL_SECONDS, STARVATION_WAITS, WAIT_SECONDS
from madkv.server.txn.resolve import PIGGYBACK_SECONDS
from madkv.storage.memory import MemoryStore
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field, join_blob
from madkv.wire.keys import encode_keys
from madkv.wire.outcomes import ASK_AGAIN, decode_outcomes
from madkv.wire.transactions import Change, ReadSet, Verdict, decode_verdict, encode_range_delete, encode_transaction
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
from tools.fixtures.servers import server_factory

PREPARED = TransactionId(7, 1, 1)


class LockWaitsTest(SynchronousTestCase):
    """Keys `a`, `b` and `c` all hold 1. A prepared transaction has read `a` and will set `b` to 2."""

    def setUp(self) -> None:
        self.clock = Clock()
        store = MemoryStore()
        replica = started_replica(store, self.clock)
        self.factory = server_factory(self.clock, replica, b"s0", b"boot")
        self.client, self.other = Client(self.factory), Client(self.factory)
        self.session = int(self.client.call(codec.OPEN_SESSION, field(b"client_id", b"c" * 16))[b"session"])
        self.number = 0
        self.write(*[(PUT, key, b"1") for key in (b"a", b"b", b"c")])
        checks = ReadSet()
        checks.value_check(b"a", b"1")
        txn = encode_prepare(PreparedTransaction(PREPARED, 1, checks, [Change(b"b", b"2")]))
        self.assertEqual(decode_verdict(self.write((PREPARE, b"a", txn))[0]), Verdict())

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

    def test_a_count_waits_only_for_a_transaction_in_its_range(self) -> None:
        count_only = field(b"count_only", b"True")
        self.assertEqual(self.client.call(codec.PAGE, field(b"start", b"c") + count_only)[b"count"], b"1")
        self.client.send(codec.PAGE, field(b"start", b"b") + count_only)
        self.assertEqual(self.client.answers(), [])
        self.settle((RESOLVE_COMMIT, PREPARED))
        self.assertEqual([answer[b"count"] for answer in self.client.answers()], [b"2"])

    def test_successive_transactions_do_not_starve_a_scan(self) -> None:
        """Another transaction is always prepared before the previous one is resolved."""
        self.other.send(codec.SCAN, field(b"start", b"a") + field(b"end", b"z"))
        last = PREPARED
        for number, key in enumerate([b"c", b"b"] * STARVATION_WAITS, 2):
            txn = PreparedTransaction(TransactionId(7, 1, number), 1, ReadSet(), [Change(key, b"%d" % number)])
            outcomes = self.write((PREPARE, key, encode_prepare(txn)), (PUT, b"d", b"1"))
            self.assertEqual(self.other.answers(), [])
            if outcomes[1] is ASK_AGAIN:
                break
            self.other.send(codec.SETTLE, blob(b"steps", encode_steps([(RESOLVE_COMMIT, last)])))
            self.other.answers()
            last = txn.transaction
        self.assertEqual(decode_verdict(outcomes[0]), Verdict(conflict=key))
        self.assertEqual(number, 2 + STARVATION_WAITS)
        elsewhere = PreparedTransaction(TransactionId(7, 1, 99), 1, ReadSet(), [Change(b"zz", b"")])
        self.assertEqual(decode_verdict(self.write((PREPARE, b"zz", encode_prepare(elsewhere)))[0]), Verdict())
        self.other.send(codec.SETTLE, blob(b"steps", encode_steps([(RESOLVE_COMMIT, last)])))
        self.assertIn(b"pairs", self.other.answers()[0])

    def resolve(self, *steps: tuple[int, TransactionId]) -> None:
        """Send a one-way Settle, as the client of a transaction does."""
        self.other.protocol.dataReceived(codec.unanswered(codec.SETTLE, blob(b"steps", encode_steps(steps))))

    def test_a_committed_transaction_is_resolved_with_the_next_write(self) -> None:
        replica = self.factory.replica
        entries = replica.last_applied
        self.resolve((RESOLVE_COMMIT, PREPARED))
        self.assertEqual(self.client.call(codec.GET, field(b"key", b"b"))[b"value"], b"2")
        answer = self.client.call(codec.READ, blob(b"keys", encode_keys([b"b", b"a"])))
        self.assertEqual(decode_outcomes(answer[b"outcomes"], 2), [b"2", b"1"])
        self.assertEqual(replica.last_applied, entries, "reads do not need the resolution")
        txn = encode_prepare(PreparedTransaction(TransactionId(7, 1, 2), 1, ReadSet(), [Change(b"b", b"3")]))
        self.assertEqual(decode_verdict(self.write((PREPARE, b"b", txn))[0]), Verdict(), "the lock is gone")
        self.assertEqual(replica.last_applied, entries + 2)
        self.client.send(codec.GET, field(b"key", b"b"))
        self.assertEqual(self.client.answers(), [], "the next transaction has not committed yet")

    def test_a_committed_transaction_is_resolved_soon_without_a_write(self) -> None:
        self.resolve((RESOLVE_COMMIT, PREPARED))
        self.clock.advance(PIGGYBACK_SECONDS)
        self.assertFalse(self.factory.lock_waits.prepared.transactions)

    def test_a_positioned_read_resolves_committed_transactions_first(self) -> None:
        """Otherwise the transaction's change would come after the returned position."""
        self.resolve((RESOLVE_COMMIT, PREPARED))
        keys = blob(b"keys", encode_keys([b"b"])) + field(b"positioned", b"True")
        self.assertEqual(decode_outcomes(self.client.call(codec.READ, keys)[b"outcomes"], 1), [b"2"])
        self.assertFalse(self.factory.lock_waits.prepared.transactions)

    def test_an_aborted_transaction_is_resolved_immediately(self) -> None:
        self.resolve((RESOLVE_ABORT, PREPARED))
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

    def test_writes_wait_for_resolution(self) -> None:
        transaction = encode_transaction(ReadSet(), [Change(b"a", b"3")])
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

    def test_the_response_reports_whether_writes_to_resend_were_executed(self) -> None:
        self.write((PUT, b"c", bytes(VALUE_BYTES_MAX)))
        self.write((PUT, b"d", b"1"))
        for others, flag in (([(PUT, b"e", b"")], b"True"), ([(SWAP, b"c", b""), (SWAP, b"d", b"")], None)):
            self.send((PUT, b"a", b"3"), *others)
            (answer,) = self.client.answers()
            self.assertEqual(answer.get(b"unexecuted"), flag)

    def test_prepares_and_commits_never_wait(self) -> None:
        txn = encode_prepare(PreparedTransaction(TransactionId(7, 1, 2), 1, ReadSet(), [Change(b"a", b"3")]))
        commit = encode_commit([1], ReadSet(), [Change(b"b", b"3")])
        outcomes = self.write((PREPARE, b"a", txn), (COMMIT, b"b", commit))
        self.assertEqual([decode_verdict(each).conflict for each in outcomes], [b"a", b"b"])

    def test_lock_waits_time_out(self) -> None:
        """Otherwise clients would consider the server dead. They report the reason to their users, and retry."""
        self.send((PUT, b"b", b"3"))
        self.other.send(b"Put", field(b"key", b"b") + blob(b"value", b"3"))
        self.other.send(codec.GET, field(b"key", b"b"))
        self.other.send(codec.WATCH, field(b"start", b"") + field(b"after", b"x"))
        self.clock.pump([POLL_SECONDS] * int(WAIT_SECONDS / POLL_SECONDS - 1))
        self.assertEqual(len(self.other.answers()), 1, "the watch, which starts over")
        self.assertEqual(self.client.answers(), [])
        self.clock.advance(POLL_SECONDS)
        (refusal,) = self.outcomes()
        self.assertIsInstance(refusal, Busy)
        self.assertEqual(str(refusal), "the key is locked by a cross-partition transaction until s7 decides it")
        self.assertEqual([answer[b"_error_code"] for answer in self.other.answers()], [b"BUSY"] * 2)

    def test_a_deposed_leader_redirects_waiting_requests(self) -> None:
        """The transaction may be resolved on another replica without this one ever hearing of it."""
        self.send((PUT, b"b", b"3"))
        self.client.send(codec.GET, field(b"key", b"b"))

        def refuse(what: object, answered: Any) -> None:
            answered(NotLeader("another replica leads"))

        replica: Any = SimpleNamespace(leads=False, propose=refuse, peek=refuse)
        self.factory.replica = replica
        self.clock.advance(POLL_SECONDS)
        self.assertEqual([answer[b"_error_code"] for answer in self.client.answers()], [b"NOT_LEADER"] * 2)

    # --- Watches ------------------------------------------------------------------------------------------------------

    def test_scan_validation_waits_for_resolution(self) -> None:
        """The prepared transaction may have committed, so a scan must not mistake its pairs for a snapshot."""
        everything = field(b"start", b"")
        position = self.client.call(codec.WATCH, everything)[b"position"]
        self.client.send(codec.WATCH, everything + field(b"after", position))
        self.assertEqual(self.client.answers(), [], "a prepared transaction will write")
        others = field(b"start", b"c") + field(b"after", position)
        self.assertEqual(join_blob(self.other.call(codec.WATCH, others), b"changes"), b"")
        self.settle((RESOLVE_COMMIT, PREPARED))
        (answer,) = self.client.answers()
        self.assertIn(b"b", join_blob(answer, b"changes") or b"")

    # --- Settle -------------------------------------------------------------------------------------------------------

    def test_settle_returns_one_result_per_step(self) -> None:
        commit = encode_commit([1], ReadSet(), [Change(b"c", b"3")])
        self.write((COMMIT, b"c", commit))
        ids = [TransactionId(0, self.session, number) for number in (self.number, self.number + 1)]
        self.assertEqual(self.settle()[b"answers"], b"")
        self.assertEqual(self.settle(*[(QUERY_STATUS, each) for each in ids])[b"answers"], b"\1\0")
        self.assertEqual(self.settle((FORGET, ids[0]), (FORGET, ids[0]))[b"answers"], b"\0\0")

    def test_steps_for_another_coordinator_are_rejected(self) -> None:
        """Here, their sequence numbers would refer to other clients' requests."""
        for action in (QUERY_STATUS, FORGET):
            answer = self.settle((action, TransactionId(1, self.session, 9)))
            self.assertIn(b"partition 1 coordinates this transaction, not 0", answer[b"_error_description"])
