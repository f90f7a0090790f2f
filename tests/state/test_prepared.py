"""Two-phase commit in the state machine: locks, resolution and commit records."""

from typing import Any

import pytest

from madkv.errors import Busy, Locked, StaleCall, UnknownSession, WrongPartition
from madkv.levels import LeaseLimits, PrepareLimits
from madkv.model.ranges import KeyRange, Ownership
from madkv.operate.rows import ServerRows
from madkv.state.operations import AssignRanges, CloseSession, OpenSession, Operation, Settle, Tick
from madkv.wire.transactions import (
    KEPT,
    Change,
    ReadSet,
    Verdict,
    decode_verdict,
    encode_expiring,
    encode_range_delete,
    encode_transaction,
)
from madkv.wire.two_phase import (
    FORGET,
    QUERY_STATUS,
    RESOLVE_ABORT,
    RESOLVE_COMMIT,
    PreparedTransaction,
    TransactionId,
    encode_commit,
    encode_prepare,
)
from madkv.wire.writes import ADD, COMMIT, DELETE, DELETE_RANGE, PREPARE, PUT, PUT_FOR, SWAP, TRANSACT
from tests.state.driven_fsm import DrivenFSM
from tools.fixtures.writes import entry

LIMITS = PrepareLimits(transactions_max=3, ranges_max=2, bytes_max=500)


class Group(DrivenFSM):
    """A group with one session and the keys `a` to `d`."""

    def __init__(self) -> None:
        super().__init__(prepare_limits=LIMITS, lease_limits=LeaseLimits(bound_keys_max=3))
        for key in (b"a", b"b", b"c", b"d"):
            self.apply(entry(PUT, key, b"1"))
        self.session: int = self.apply(OpenSession(b"c" * 16))
        self.number = 0

    def call(self, kind: int, value: bytes, number: int = 0) -> Any:
        """Execute a write in the session. `number` retries an earlier one."""
        self.number += not number
        outcome = self.apply(entry(kind, b"a", value, self.session, number or self.number, 1))
        return decode_verdict(outcome) if isinstance(outcome, bytes) else outcome

    def prepare(self, transaction: int, checks: ReadSet | None = None, *changes: Change, number: int = 0) -> Any:
        txn = PreparedTransaction(
            TransactionId(7, 1, transaction), 1, ReadSet() if checks is None else checks, list(changes)
        )
        return self.call(PREPARE, encode_prepare(txn), number)

    def commit(self, checks: ReadSet, *changes: Change, number: int = 0) -> Any:
        return self.call(COMMIT, encode_commit([2, 7], checks, changes), number)

    def settle(self, action: int, transaction: int) -> bool:
        (answer,) = self.apply(Settle(((action, TransactionId(7, 1, transaction)),)))
        return bool(answer)

    def query_status(self, number: int, session: int = 0) -> bool:
        (answer,) = self.apply(Settle(((QUERY_STATUS, TransactionId(7, session or self.session, number)),)))
        return bool(answer)


@pytest.fixture(name="group")
def new_group() -> Group:
    return Group()


def read(key: bytes, value: bytes | None = b"1") -> ReadSet:
    checks = ReadSet()
    checks.value_check(key, value)
    return checks


def read_range(start: bytes, before: bytes | None, *keys: bytes) -> ReadSet:
    checks = ReadSet()
    checks.range_check(start, before, [(key, b"1") for key in keys])
    return checks


# --- Locks ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("restarts", [False, True])
def test_a_prepared_transaction_locks_its_read_set_and_write_set(group: Group, restarts: bool) -> None:
    """The transaction has read `a` and every key from `c` on, and will write `b`."""
    checks = read(b"a") + read_range(b"c", None, b"c", b"d")
    assert group.prepare(1, ReadSet(checks), Change(b"b", b"2")) == Verdict()
    if restarts:
        group.restart()
    refused: list[Operation] = [
        *(entry(PUT, key, b"3") for key in (b"a", b"b", b"c", b"x")),
        entry(SWAP, b"b", b"3"),
        entry(DELETE, b"d"),
        entry(ADD, b"b", b"1"),
        entry(PUT_FOR, b"a", encode_expiring(b"3", 1000)),
        entry(TRANSACT, b"a", encode_transaction(read(b"b"), [Change(b"aa", b"3")])),
        entry(TRANSACT, b"a", encode_transaction(read_range(b"aa", b"bb", b"b"), [Change(b"aa", b"3")])),
        entry(TRANSACT, b"a", encode_transaction(ReadSet(), [Change(b"a", b"3")])),
        entry(DELETE_RANGE, b"b", encode_range_delete(None)),
    ]
    for operation in refused:
        assert isinstance(group.apply(operation), Locked)
    assert group.pairs() == dict.fromkeys((b"a", b"b", b"c", b"d"), b"1")
    both = ReadSet(read(b"a") + read_range(b"c", None, b"c", b"d"))
    assert group.transact(both, Change(b"aa", b"3")).is_done, "others may read what it has read"
    assert group.prepare(2, both) == Verdict()
    assert group.prepare(3, read(b"b")) == Verdict(conflict=b"b")
    assert group.prepare(3, ReadSet(), Change(b"a", None)) == Verdict(conflict=b"a")
    assert group.commit(read(b"b")) == Verdict(conflict=b"b")
    assert group.commit(ReadSet(), Change(b"cc", b"3")) == Verdict(conflict=b"cc")
    group.settle(RESOLVE_COMMIT, 1)
    assert group.pairs()[b"b"] == b"2"
    assert group.apply(entry(PUT, b"b", b"3"))
    assert isinstance(group.apply(entry(PUT, b"a", b"3")), Locked), "the other transaction has read it, too"
    group.settle(RESOLVE_ABORT, 2)
    for operation in refused:
        assert not isinstance(group.apply(operation), Locked)
    assert not group.fsm.prepared.transactions and not group.fsm.prepared.size_bytes


def test_a_rejected_write_can_be_retried_after_resolution(group: Group) -> None:
    group.prepare(1, None, Change(b"a", b"2"))
    put = entry(SWAP, b"a", b"3", group.session, 2, 1)
    assert isinstance(group.apply(put), Locked)
    group.settle(RESOLVE_COMMIT, 1)
    assert group.apply(put) == b"2"
    assert group.apply(put) == b"2"


def test_a_range_delete_stops_at_a_lock(group: Group) -> None:
    group.prepare(1, read(b"c"))
    assert group.delete_range(b"a", None) == (2, b"c")
    group.settle(RESOLVE_ABORT, 1)
    group.prepare(2, read_range(b"cc", b"x", b"d"))
    assert group.delete_range(b"a", None) == (1, b"cc")
    assert group.pairs().keys() == {b"d"}


def test_failed_validation_causes_a_conflict(group: Group) -> None:
    """Preparing an already prepared transaction also conflicts. Only a faulty client would do that."""
    assert group.prepare(1, read(b"a", b"2"), Change(b"a", b"3")) == Verdict(conflict=b"a")
    assert group.prepare(1, read(b"a")) == Verdict()
    assert group.prepare(1, read(b"a")) == Verdict(conflict=b"a")
    assert group.prepare(1, read(b"a"), number=2) == Verdict(), "a retry returns the original outcome"
    group.settle(RESOLVE_COMMIT, 1)
    assert group.prepare(1, read(b"a"), number=2) == Verdict()
    assert not group.fsm.prepared.transactions, "a late duplicate does not prepare it again"


def test_keys_of_other_groups_are_rejected(group: Group) -> None:
    group.apply(AssignRanges(Ownership(1, (KeyRange(b"a", b"c"),))))
    for checks, changes in (
        (read(b"a"), [Change(b"c", b"2")]),
        (read(b"c"), []),
        (read_range(b"b", b"d", b"b", b"c"), []),
    ):
        assert isinstance(group.prepare(1, checks, *changes), WrongPartition)
        assert isinstance(group.commit(checks, *changes), WrongPartition)
    assert group.prepare(1, read_range(b"b", b"c", b"b")) == Verdict()


def test_prepared_transactions_are_limited(group: Group) -> None:
    """The outcome is Busy and is not recorded, so the same request can succeed later."""
    assert group.prepare(1, read_range(b"a", b"b", b"a")).is_done
    assert isinstance(group.prepare(2, ReadSet(read_range(b"a", b"b", b"a") * 2)), Busy)
    assert group.prepare(3, read(b"a")).is_done
    assert group.prepare(4, None, Change(b"x", b"v" * 500)).is_done
    assert isinstance(group.prepare(5, read(b"a")), Busy)
    group.settle(RESOLVE_ABORT, 1)
    assert isinstance(group.prepare(5, read(b"a"), number=5), Busy), "too many bytes"
    group.settle(RESOLVE_ABORT, 4)
    assert group.prepare(5, read(b"a"), number=5).is_done


# --- Leases -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("locked", "free"), [(b"lock", b"lock2"), (b"lock2", b"lock")])
def test_an_expired_key_stays_until_its_reader_is_resolved(
    group: Group, locked: bytes, free: bytes, restarts: bool
) -> None:
    lease = group.grant(1)
    group.bind(b"lock", lease)
    token = group.bind(b"lock2", lease).token
    assert token
    group.prepare(1, read(locked, b"bound"), Change(b"a", b"2"))
    group.pass_ms(2000)
    if restarts:
        group.restart()
        group.pass_ms(1)
    assert locked in group.pairs() and free not in group.pairs()
    assert group.fsm.tick_due_ms is None, "a tick would not unblock the key"
    assert not group.renew(lease), "the lease has expired regardless"
    group.settle(RESOLVE_COMMIT, 1)
    assert locked not in group.pairs()
    assert not group.fsm.leases


def test_a_lease_cannot_be_revoked_while_its_keys_are_locked(group: Group) -> None:
    """All of the lease's keys must be deleted by the time its owner receives the response."""
    lease = group.grant(10)
    group.bind(b"lock", lease)
    group.bind(b"lock2", lease)
    group.prepare(1, read(b"lock2", b"bound"), Change(b"a", b"2"))
    assert isinstance(group.revoke(lease), Locked)
    assert {b"lock", b"lock2"} <= group.pairs().keys()
    group.settle(RESOLVE_COMMIT, 1)
    assert group.revoke(lease) is True
    assert not {b"lock", b"lock2"} & group.pairs().keys()


@pytest.mark.parametrize("commits", [False, True])
@pytest.mark.parametrize("expires", [False, True])
def test_a_prepared_transaction_can_replace_an_attached_key(group: Group, expires: bool, commits: bool) -> None:
    if expires:
        group.apply(entry(PUT_FOR, b"lock", encode_expiring(b"", 1000)))
    else:
        group.bind(b"lock", group.grant(1))
    group.prepare(1, None, Change(b"lock", b"mine"))
    group.pass_ms(2000)
    group.settle(RESOLVE_COMMIT if commits else RESOLVE_ABORT, 1)
    group.pass_ms(1)
    assert group.pairs().get(b"lock") == (b"mine" if commits else None)
    assert not group.fsm.leases


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("ends", ["", "revoked", "expired"])
def test_a_prepared_transaction_attaches_keys_to_a_lease(group: Group, ends: str, restarts: bool) -> None:
    """If the lease expires before the transaction is resolved, the keys never appear."""
    lease = group.grant(3)
    assert group.prepare(1, None, Change(b"new", b"2", lease), Change(b"a", b"2", lease)).is_done
    if ends == "revoked":
        assert group.revoke(lease) is True
    elif ends:
        group.pass_ms(4000)
    if restarts:
        group.restart()
    group.settle(RESOLVE_COMMIT, 1)
    expected = {} if ends else {b"new": b"2", b"a": b"2"}
    assert {key: value for key, value in group.pairs().items() if key in (b"new", b"a")} == expected
    group.pass_ms(4000)
    assert group.pairs().keys() == {b"b", b"c", b"d"}
    assert not group.fsm.leases


def test_a_prepare_with_an_expired_lease_fails(group: Group) -> None:
    lease = group.grant(1)
    group.pass_ms(2000)
    assert group.prepare(1, None, Change(b"a", b"2", lease)) == Verdict(lost_lease=lease)
    assert not group.fsm.prepared.transactions


@pytest.mark.parametrize("restarts", [False, True])
def test_a_prepare_reserves_capacity_for_the_keys_it_attaches(group: Group, restarts: bool) -> None:
    lease = group.grant()
    group.bind(b"a", lease)
    assert group.prepare(1, None, Change(b"b", b"2", lease), Change(b"c", b"2", lease)).is_done
    if restarts:
        group.restart()
    assert isinstance(group.prepare(2, None, Change(b"d", b"2", lease)), Busy)
    assert group.prepare(2, None, Change(b"a", b"2", lease)).is_done, "it is already attached"
    group.settle(RESOLVE_ABORT, 1)
    assert group.prepare(3, None, Change(b"d", b"2", lease)).is_done
    group.settle(RESOLVE_COMMIT, 2)
    group.settle(RESOLVE_COMMIT, 3)
    assert len(group.fsm.leases.attached) == 2
    assert group.bind(b"x", lease).is_done


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("expires", [False, True])
def test_a_prepared_transaction_keeps_the_lease_of_a_key(group: Group, expires: bool, is_late: bool) -> None:
    if expires:
        group.apply(entry(PUT_FOR, b"a", encode_expiring(b"", 1000)))
    else:
        group.bind(b"a", group.grant(1))
    group.prepare(1, None, Change(b"a", b"2", KEPT), Change(b"b", b"2", KEPT))
    if is_late:
        group.pass_ms(2000)
        assert b"a" in group.pairs()
    group.settle(RESOLVE_COMMIT, 1)
    assert group.pairs().get(b"a") == (None if is_late else b"2")
    group.pass_ms(2000)
    assert b"a" not in group.pairs()
    assert group.pairs()[b"b"] == b"2", "it had no lease"


# --- Commit records ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("restarts", [False, True])
def test_a_commit_record_outlives_its_session(group: Group, restarts: bool) -> None:
    assert group.commit(read(b"a"), Change(b"a", b"2")).is_done
    assert group.pairs()[b"a"] == b"2"
    commit_id = group.session, 1
    assert group.fsm.prepared.commit_records == {commit_id: [2, 7]}
    group.apply(CloseSession(group.session))
    if restarts:
        group.restart()
    assert group.query_status(1)
    group.apply(Settle(((FORGET, TransactionId(7, *commit_id)),)))
    assert not group.query_status(1)
    assert not group.fsm.prepared.commit_records


@pytest.mark.parametrize("restarts", [False, True])
def test_a_status_query_permanently_fences_the_commit(group: Group, restarts: bool) -> None:
    """This holds for any key, and even for the first request of its session."""
    assert not group.query_status(1)
    assert not group.query_status(1)
    if restarts:
        group.restart()
    assert group.commit(ReadSet(), Change(b"a", b"2")) == Verdict(conflict=b"")
    assert group.pairs()[b"a"] == b"1"
    assert group.prepare(1, read(b"a")).is_done, "the next call of the session"


def test_a_commit_that_cannot_execute_is_reported_as_aborted(group: Group) -> None:
    assert not group.query_status(1, session=999)
    group.apply(entry(PUT, b"a", b"2", group.session, 9, 9))
    assert not group.query_status(8)
    assert isinstance(group.apply(entry(PUT, b"a", b"3", group.session, 8, 8)), StaleCall)
    assert not group.query_status(9), "a Put is not a COMMIT"
    group.apply(CloseSession(group.session))
    assert not group.query_status(10)
    assert isinstance(group.commit(ReadSet(), Change(b"a", b"2")), UnknownSession)


def test_a_status_query_falls_back_to_the_session_record(group: Group) -> None:
    assert not group.commit(read(b"a", b"2")).is_done
    assert not group.query_status(1)
    assert group.commit(read(b"a")).is_done
    group.apply(Settle(((FORGET, TransactionId(7, group.session, 2)),)))
    assert group.query_status(2), "the record still says so"


def test_a_status_query_preserves_the_expiry_order_of_sessions(group: Group) -> None:
    """Sessions expire in the order of their last writes, and a status query counts as a write."""
    other = group.apply(OpenSession(b"d" * 16))
    group.apply(entry(PUT, b"a", b"2", other, 1, 1))
    group.now_ms += 3_000_000
    group.apply(Tick())
    reopened = group.apply(OpenSession(b"e" * 16))
    assert not group.query_status(1, reopened)
    group.now_ms += 1_000_000
    group.apply(Tick())
    assert isinstance(group.apply(entry(PUT, b"a", b"2", other, 2, 2)), UnknownSession)
    assert group.apply(entry(PUT, b"a", b"2", reopened, 2, 2)) is True


# --- Rows -------------------------------------------------------------------------------------------------------------


def test_inconsistent_rows_are_rejected(group: Group) -> None:
    group.prepare(1, read(b"a"), Change(b"b", b"2"))
    group.commit(read(b"c"))
    group.restart()
    rows = ServerRows()
    for key, row in group.rows.items():
        rows.add(key, row)
    rows.finish(group.fsm.last_applied)
    ((key, row),) = [(key, row) for key, row in group.rows.items() if key[:1] == b"p"]
    other = encode_prepare(PreparedTransaction(TransactionId(7, 1, 2), 1, ReadSet(), [Change(b"a", b"2")]))
    for wrong, why in (
        ({key: other}, "another transaction's id"),
        ({key[:-1] + b"\2": other}, "lock the same key"),
        ({key: row[:-1]}, "truncated|invalid length"),
        ({b"d": b"\0" * 8}, "invalid key"),
        ({b"d" + bytes(16): b""}, "malformed"),
    ):
        checker = ServerRows()
        with pytest.raises(ValueError, match=why):
            for each in (group.rows | wrong).items():
                checker.add(*each)
            checker.finish(99)


def test_steps_are_batched_by_write_size(group: Group) -> None:
    """Applying an entry blocks the replica."""
    group.fsm.prepared.limits = PrepareLimits()
    for number in range(1, 5):
        assert group.prepare(number, None, Change(b"%d" % number, b"v" * 400_000)).is_done
    steps = [(RESOLVE_COMMIT, TransactionId(7, 1, number)) for number in range(1, 9)]
    assert [len(some) for some in group.fsm.prepared.divided(steps)] == [2, 6]
    assert list(group.fsm.prepared.divided([])) == []


def test_steps_are_batched_by_number_of_changes(group: Group) -> None:
    """The flush of an entry must fit into the disk reserve."""
    group.fsm.prepared.limits = PrepareLimits()
    for number in range(1, 5):
        assert group.prepare(number, None, *[Change(b"%d.%d" % (number, at), None) for at in range(400)]).is_done
    steps = [(RESOLVE_COMMIT, TransactionId(7, 1, number)) for number in range(1, 5)]
    assert [len(some) for some in group.fsm.prepared.divided(steps)] == [2, 2]
