"""The effect of transactions, counters, TTLs, leases and range deletes on a group's state."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from madkv.errors import Busy, InvalidArgument, Rejected, WrongPartition
from madkv.levels import LATEST, LeaseLimits
from madkv.model.ranges import KeyRange, Ownership
from madkv.state.operations import AssignRanges, OpenSession, Operation, RaiseLevel, WriteBatch
from madkv.state.state_machine import TICK_MS, StateMachine
from madkv.storage.overlay import OverlaidPairs
from madkv.wire.transactions import (
    KEPT,
    NONE_TO_KEEP,
    Change,
    ReadSet,
    Verdict,
    decode_deleted,
    decode_number,
    decode_verdict,
    encode_addition,
    encode_expiring,
    encode_number,
    encode_range_delete,
    encode_transaction,
)
from madkv.wire.writes import (
    ADD,
    DELETE,
    DELETE_RANGE,
    GRANT,
    PUT,
    PUT_FOR,
    RAISE_TOKEN,
    RENEW,
    REVOKE,
    SWAP,
    TRANSACT,
    Writes,
)
from tests.state.driven_fsm import DrivenFSM
from tools.fixtures.writes import entry

LIMITS = LeaseLimits(
    leases_max=3,
    bound_keys_max=4,
    expiring_keys_max=2,
    indexed_keys_max=2,
    pairs_deleted_max=3,
    bytes_deleted_max=100,
    bytes_read_max=200,
)


def filled(level: int = LATEST) -> DrivenFSM:
    """Return a state machine that holds the keys a, b, c and d."""
    group = DrivenFSM(level, lease_limits=LIMITS)
    for key in (b"a", b"b", b"c", b"d"):
        group.apply(entry(PUT, key, b"1"))
    return group


group = pytest.fixture(filled, name="group")


def value_check(key: bytes, value: bytes | None) -> ReadSet:
    checks = ReadSet()
    checks.value_check(key, value)
    return checks


# --- Old values -------------------------------------------------------------------------------------------------------


class CountingStore:
    """A store that contains every key, and counts value reads."""

    values_read = 0
    journal = None

    def get(self, key: bytes) -> bytes:
        self.values_read += 1
        return b"old"

    def exists(self, key: bytes) -> bool:
        return True


def transaction(checks: ReadSet, *changes: Change) -> Operation:
    return entry(TRANSACT, b"k", encode_transaction(checks, changes))


@pytest.mark.parametrize(
    ("write", "values_read"),
    [
        (entry(PUT, b"k", b"new"), 0),
        (entry(DELETE, b"k"), 0),
        (transaction(ReadSet(), Change(b"k", b"new"), Change(b"l", None)), 0),
        (transaction(value_check(b"k", None), Change(b"k", b"new")), 0),
        (transaction(value_check(b"k", b"old"), Change(b"k", b"new")), 1),
        (entry(SWAP, b"k", b"new"), 1),
        (entry(ADD, b"k", b"1"), 1),
    ],
)
def test_only_a_write_that_needs_the_old_value_reads_it(write: Operation, values_read: int) -> None:
    """A thousand such reads of large values in one entry would block the replica for longer than an election
    timeout.
    """
    store: Any = CountingStore()
    fsm = StateMachine(OverlaidPairs(store))
    fsm.apply(1, 1000, write)
    assert store.values_read == values_read


# --- Transactions -----------------------------------------------------------------------------------------------------


def test_a_transaction_is_atomic(group: DrivenFSM) -> None:
    changes = Change(b"a", b"2"), Change(b"b", None), Change(b"e", b"2")
    checks = value_check(b"a", b"1")
    checks.value_check(b"e", None)
    checks.value_check(b"c", b"2")
    assert group.transact(checks, *changes) == Verdict(conflict=b"c")
    assert group.pairs() == dict.fromkeys((b"a", b"b", b"c", b"d"), b"1")
    del checks[-1]
    assert group.transact(checks, *changes).is_done
    assert group.pairs() == {b"a": b"2", b"c": b"1", b"d": b"1", b"e": b"2"}
    assert group.transact(checks, *changes) == Verdict(conflict=b"a")


def test_a_change_in_a_read_range_is_a_conflict(group: DrivenFSM) -> None:
    """The range ends before `d`. An inserted, modified or deleted key is a conflict."""
    checks = ReadSet()
    checks.range_check(b"b", b"d", [(b"b", b"1"), (b"c", b"1")])
    assert group.transact(checks, Change(b"d", b"2")).is_done
    assert group.transact(checks, Change(b"bb", b"2")).is_done
    assert group.transact(checks, Change(b"x", b"")) == Verdict(conflict=b"b")
    group.apply(entry(DELETE, b"bb"))
    assert group.transact(checks, Change(b"c", b"2")).is_done
    assert group.transact(checks, Change(b"x", b"")) == Verdict(conflict=b"b")
    assert b"x" not in group.pairs()


def test_a_retry_returns_the_original_verdict(group: DrivenFSM) -> None:
    """The retry changes nothing, even though its read set would no longer validate."""
    session = group.apply(OpenSession(b"c" * 16))
    checks = value_check(b"a", b"1")
    for _ in range(2):
        assert group.transact(checks, Change(b"a", b"2"), session=session, sequence=1).is_done
    conflict = group.transact(checks, Change(b"a", b"3"), session=session, sequence=2)
    group.apply(entry(PUT, b"a", b"1"))
    assert group.transact(checks, Change(b"a", b"3"), session=session, sequence=2) == conflict
    assert group.pairs()[b"a"] == b"1"


def test_a_rejected_write_is_not_recorded(group: DrivenFSM) -> None:
    """The same request executes once there is capacity."""
    session = group.apply(OpenSession(b"c" * 16))
    leases = [group.grant() for _ in range(LIMITS.leases_max)]
    grant = entry(GRANT, b"a", encode_number(1000), session, 1, 1)
    assert isinstance(group.apply(grant), Busy)
    group.revoke(leases[0])
    assert decode_number(group.apply(grant)) == leases[-1] + 1
    assert decode_number(group.apply(grant)) == leases[-1] + 1


def test_keys_of_another_partition_are_rejected(group: DrivenFSM) -> None:
    group.apply(AssignRanges(Ownership(1, (KeyRange(b"a", b"b"), KeyRange(b"b", b"c")))))
    assert group.transact(value_check(b"b", b"1"), Change(b"a", b"2")).is_done
    over_both, beyond = ReadSet(), ReadSet()
    over_both.range_check(b"a", b"c", [(b"a", b"2"), (b"b", b"1")])
    beyond.range_check(b"a", b"c\0", [])
    assert group.transact(over_both).is_done
    for checks, changes in (
        (value_check(b"c", b"1"), []),
        (ReadSet(), [Change(b"c", b"2")]),
        (beyond, []),
    ):
        refusal = group.apply(entry(TRANSACT, b"a", encode_transaction(checks, changes)))
        assert isinstance(refusal, InvalidArgument), "a retry would not help"
    assert isinstance(group.apply(entry(GRANT, b"c", encode_number(1000))), WrongPartition)


# --- Counters ---------------------------------------------------------------------------------------------------------


def test_a_counter_is_text_and_counts_a_retry_once(group: DrivenFSM) -> None:
    session = group.apply(OpenSession(b"c" * 16))
    assert group.apply(entry(ADD, b"n", b"5", session, 1, 1)) == b"5", "an absent key is 0"
    assert group.apply(entry(ADD, b"n", b"-7", session, 2, 1)) == b"-2"
    assert group.apply(entry(ADD, b"n", b"5", session, 1, 1)) == b"5"
    assert group.pairs()[b"n"] == b"-2"
    group.apply(entry(PUT, b"n", b"%d" % (2**63 - 2)))
    assert group.apply(entry(ADD, b"n", b"1")) == b"9223372036854775807"
    changes, _ = group.fsm.history.after(0, b"n", b"o", 1000)
    assert [change for _, changed in changes for change in changed][-1][:2] == (b"n", b"9223372036854775807")


@pytest.mark.parametrize(
    ("value", "number"), [(b"", b"1"), (b"1 ", b"1"), (b"%d" % (2**63 - 1), b"1"), (b"-2", b"%d" % -(2**63))]
)
def test_an_invalid_increment_leaves_the_value_unchanged(group: DrivenFSM, value: bytes, number: bytes) -> None:
    """The same request succeeds later, once the value is an integer."""
    session = group.apply(OpenSession(b"c" * 16))
    group.apply(entry(PUT, b"n", value))
    refusal = group.apply(entry(ADD, b"n", number, session, 1, 1))
    assert isinstance(refusal, InvalidArgument)
    assert "to the key n: " in str(refusal)
    assert group.pairs()[b"n"] == value
    group.apply(entry(PUT, b"n", b"0"))
    assert group.apply(entry(ADD, b"n", number, session, 1, 1)) == number


# --- TTL expiry -------------------------------------------------------------------------------------------------------


def put_for(seconds: int, key: bytes, value: bytes = b"1") -> Operation:
    return entry(PUT_FOR, key, encode_expiring(value, 1000 * seconds))


@pytest.mark.parametrize("level", [4, 5])
def test_a_key_expires_after_its_ttl(level: int) -> None:
    """The key expires exactly once, at most half a second late, even across a restart."""
    group = filled(level)
    group.now_ms = 1_300
    assert [group.apply(put_for(10, key)) for key in (b"a", b"k")] == [True, False]
    group.restart()
    assert group.fsm.tick_due_ms == group.now_ms + TICK_MS
    group.pass_ms(10_000)
    assert group.pairs()[b"k"] == b"1"
    group.pass_ms(200)
    assert group.pairs().keys() == {b"b", b"c", b"d"}
    assert group.fsm.tick_due_ms is None
    group.restart()
    assert group.rows.keys() & {b"b", b"g"} == set()


@pytest.mark.parametrize("level", [4, 5])
def test_every_write_but_add_replaces_the_ttl(level: int) -> None:
    group = filled(level)
    keeps = {
        b"a": entry(PUT, b"a", b"1"),
        b"b": entry(TRANSACT, b"b", encode_transaction(ReadSet(), [Change(b"b", b"1")])),
        b"c": put_for(20, b"c"),
    }
    for key, write in (*keeps.items(), (b"d", entry(ADD, b"d", encode_addition(1, 90_000)))):
        group.apply(put_for(10, key))
        group.apply(write)
    group.pass_ms(10_500)
    assert group.pairs().keys() == keeps.keys()
    group.pass_ms(10_000)
    assert group.pairs().keys() == {b"a", b"b"}


def test_a_counter_can_expire(group: DrivenFSM) -> None:
    """The counter's TTL starts when it is created."""
    for count in (b"1", b"2"):
        assert group.apply(entry(ADD, b"n", encode_addition(1, 5_000))) == count
        group.pass_ms(3_000)
    assert b"n" not in group.pairs()


@pytest.mark.parametrize(("level", "error"), [(4, Busy), (5, Rejected)])
def test_keys_with_a_ttl_have_a_separate_limit(level: int, error: type) -> None:
    """Otherwise a cache could prevent all clients from acquiring locks."""
    group = filled(level)
    for key in (b"k", b"l", b"k"):
        assert group.apply(put_for(10, key)) in (True, False)
    refused = [group.apply(put_for(10, b"m")), group.apply(entry(ADD, b"m", encode_addition(1, 5_000)))]
    assert [type(each) for each in refused] == [error, error]
    assert b"m" not in group.pairs()
    leases = [group.grant() for _ in range(3)]
    for key in (b"a", b"b", b"c", b"k"):
        assert group.bind(key, leases[0]).token
    assert group.apply(put_for(10, b"m")) is False
    assert len(group.fsm.leases) == 3


def test_clients_cannot_use_an_ownerless_lease() -> None:
    group = filled(4)
    group.apply(put_for(10, b"k"))
    (number,) = group.fsm.leases._leases
    assert not group.renew(number)
    assert not group.revoke(number)
    assert group.bind(b"l", number) == Verdict(lost_lease=number)


def test_a_counter_keeps_its_lease(group: DrivenFSM) -> None:
    lease = group.grant()
    group.bind(b"n", lease, b"1")
    assert group.apply(entry(ADD, b"n", b"1")) == b"2"
    group.revoke(lease)
    assert b"n" not in group.pairs()


# --- Leases -----------------------------------------------------------------------------------------------------------


def test_attached_keys_expire_with_their_lease(group: DrivenFSM) -> None:
    lease, other = group.grant(10), group.grant(20)
    group.transact(ReadSet(), Change(b"k", b"v", lease), Change(b"l", b"v", lease), Change(b"m", b"v", other))
    group.pass_ms(10_000)
    assert {b"k", b"l", b"m"} <= group.pairs().keys()
    group.pass_ms(1)
    assert group.pairs().keys() == {b"a", b"b", b"c", b"d", b"m"}
    assert not group.renew(lease)
    assert group.bind(b"k", lease) == Verdict(lost_lease=lease)
    assert b"k" not in group.pairs()


@pytest.mark.parametrize(("level", "moments"), [(4, 100), (5, 2 + 8)])
def test_many_leases_expire_in_steps_from_level_5(level: int, moments: int) -> None:
    """Turns cannot defer an expiry, so a transaction needs the interval between two steps."""
    group = DrivenFSM(level)
    deadlines = {}
    for number in range(100):
        deadlines[b"%d" % number] = group.now_ms + 10_000
        group.bind(b"%d" % number, group.grant(10))
        group.pass_ms(40)
    expiries = set()
    while deadlines:
        group.pass_ms(10)
        for key in deadlines.keys() - group.pairs().keys():
            assert 0 < group.now_ms - deadlines.pop(key) <= 500
            expiries.add(group.now_ms)
    assert len(expiries) == moments


def test_a_renewal_restarts_the_ttl(group: DrivenFSM) -> None:
    lease = group.grant(10)
    group.bind(b"k", lease)
    for _ in range(5):
        group.pass_ms(9_999)
        assert group.renew(lease)
    group.pass_ms(10_000)
    assert b"k" in group.pairs()
    group.now_ms += 1
    assert not group.renew(lease), "the entry that carries the renewal has expired the lease"
    assert b"k" not in group.pairs()


def test_revoking_a_lease_deletes_its_keys(group: DrivenFSM) -> None:
    lease = group.grant()
    group.bind(b"k", lease)
    assert group.revoke(lease)
    assert b"k" not in group.pairs()
    assert not group.revoke(lease)
    assert len(group.fsm.leases) == 0


def test_fencing_tokens_increase_across_restarts(group: DrivenFSM) -> None:
    given = []
    for _ in range(3):
        lease = group.grant()
        given += [lease, group.bind(b"k", lease).token, group.bind(b"k", lease).token]
        given.append(group.transact(ReadSet(), Change(b"a", b"")).token)
        group.revoke(lease)
        group.restart()
    assert given == sorted(set(given))
    assert group.apply(entry(RAISE_TOKEN, b"a", encode_number(1000)))
    assert group.apply(entry(RAISE_TOKEN, b"a", encode_number(999)))
    group.restart()
    assert group.grant() == 1001


def test_a_stamped_value_starts_with_the_fencing_token(group: DrivenFSM) -> None:
    verdict = group.transact(ReadSet(), Change(b"k", b"me", group.grant(), is_stamped=True))
    assert group.pairs()[b"k"] == encode_number(verdict.token) + b"me"


@pytest.mark.parametrize(
    "later",
    [
        entry(PUT, b"k", b"next"),
        entry(SWAP, b"k", b"next"),
        entry(TRANSACT, b"k", encode_transaction(ReadSet(), [Change(b"k", b"next")])),
        entry(TRANSACT, b"k", encode_transaction(ReadSet(), [Change(b"k", None)])),
        entry(DELETE, b"k"),
        entry(DELETE_RANGE, b"k", encode_range_delete(None)),
    ],
)
def test_a_later_write_detaches_the_key(group: DrivenFSM, later: Operation) -> None:
    """Otherwise the expiry of the old owner's lease would delete what the next owner has written."""
    group.bind(b"k", group.grant())
    group.apply(later)
    group.restart()
    assert group.fsm.leases.attached == {}
    pairs = group.pairs()
    group.pass_ms(20_000)
    assert group.pairs() == pairs


def test_a_key_moves_to_another_lease(group: DrivenFSM) -> None:
    short, long = group.grant(5), group.grant(10)
    group.bind(b"k", short)
    group.bind(b"k", long)
    group.pass_ms(6_000)
    assert b"k" in group.pairs()
    group.pass_ms(6_000)
    assert b"k" not in group.pairs()


def test_each_entry_expires_a_bounded_number_of_keys(group: DrivenFSM) -> None:
    lease, empty = group.grant(5), group.grant(5)
    for key in (b"k", b"l", b"m", b"n"):
        group.bind(key, lease)
    group.pass_ms(5_001)
    assert group.pairs().keys() == {b"a", b"b", b"c", b"d", b"k"}, "keys expire in reverse attachment order"
    assert not group.renew(lease)
    assert not group.renew(empty)
    assert group.fsm.tick_due_ms is not None
    assert group.fsm.tick_due_ms <= group.fsm.time_ms, "there is more to do"
    group.pass_ms(1)
    assert group.pairs().keys() == {b"a", b"b", b"c", b"d"}
    assert group.fsm.tick_due_ms is None
    lease = group.grant(5)
    group.bind(b"k", lease, b"." * 200)
    group.bind(b"l", lease, b"." * 200)
    group.revoke(lease)
    assert group.pairs().keys() == {b"a", b"b", b"c", b"d", b"k"}, "long values count, too"


def test_attached_keys_are_limited(group: DrivenFSM) -> None:
    lease = group.grant()
    for key in (b"k", b"l", b"m", b"n"):
        group.bind(key, lease)
    refusal = group.apply(entry(TRANSACT, b"a", encode_transaction(ReadSet(), [Change(b"o", b"", lease)])))
    assert isinstance(refusal, Busy)
    assert b"o" not in group.pairs()


def test_an_attached_key_can_be_modified_at_the_limit(group: DrivenFSM) -> None:
    lease = group.grant()
    for key in (b"a", b"b", b"c", b"d"):
        group.bind(key, lease)
    assert group.bind(b"a", lease, b"again").token
    both = Change(b"b", b"", lease), Change(b"new", b"", lease)
    assert isinstance(group.apply(entry(TRANSACT, b"a", encode_transaction(ReadSet(), both))), Busy)
    assert group.transact(ReadSet(), Change(b"c", None), *both).token, "one key replaces another"
    assert group.pairs() == {b"a": b"again", b"b": b"", b"d": b"bound", b"new": b""}


def test_level_3_rejects_modifying_an_attached_key_at_the_limit(group: DrivenFSM) -> None:
    """Replicas running an older version would reject the write too."""
    group.fsm = StateMachine(group.store, lease_limits=LIMITS)
    group.apply(RaiseLevel(3))
    lease = group.grant()
    for key in (b"a", b"b", b"c", b"d"):
        group.bind(key, lease)
    change = Change(b"a", b"again", lease)
    assert isinstance(group.apply(entry(TRANSACT, b"a", encode_transaction(ReadSet(), [change]))), Busy)


def test_a_transaction_keeps_the_lease_of_a_key(group: DrivenFSM) -> None:
    lease = group.grant(5)
    group.bind(b"a", lease)
    group.apply(entry(PUT_FOR, b"b", encode_expiring(b"", 5000)))
    token = group.fsm.leases.token
    changes = [Change(key, b"kept", KEPT) for key in (b"a", b"b", b"c")]
    assert group.transact(ReadSet(), *changes) == Verdict(token + len(changes)), "only the writes take numbers"
    assert group.pairs() == {**dict.fromkeys((b"a", b"b", b"c"), b"kept"), b"d": b"1"}
    group.pass_ms(6000)
    assert group.transact(ReadSet(), *changes) == Verdict(lost_lease=NONE_TO_KEEP)
    assert group.pairs() == {b"c": b"kept", b"d": b"1"}, "otherwise, the keys would reappear permanently"


def test_an_older_group_cannot_keep_a_lease(group: DrivenFSM) -> None:
    """Replicas of an older version treat KEPT as an unknown lease."""
    group.fsm = StateMachine(group.store, lease_limits=LIMITS)
    group.apply(RaiseLevel(3))
    group.bind(b"a", group.grant())
    assert group.transact(ReadSet(), Change(b"a", b"kept", KEPT)) == Verdict(lost_lease=KEPT)
    assert group.pairs()[b"a"] == b"bound"


def test_a_tick_is_due_only_while_there_are_leases(group: DrivenFSM) -> None:
    assert group.fsm.tick_due_ms is None
    lease = group.grant(5)
    assert group.fsm.tick_due_ms == group.now_ms + TICK_MS
    group.pass_ms(4_500)
    assert group.fsm.tick_due_ms == group.now_ms + 501
    group.revoke(lease)
    assert group.fsm.tick_due_ms is None


# --- Range deletes ----------------------------------------------------------------------------------------------------


def test_a_range_is_deleted_in_batches(group: DrivenFSM) -> None:
    assert group.delete_range(b"b", b"d", 1) == (1, b"c")
    assert group.delete_range(b"c", b"d", 1) == (1, None)
    assert group.pairs().keys() == {b"a", b"d"}
    group.apply(entry(PUT, b"b", b"." * 101))
    assert group.delete_range(b"\0", None) == (2, b"d"), "long values count, too"
    assert group.delete_range(b"d", None) == (1, None)
    assert group.delete_range(b"\0", None) == (0, None)


def test_one_entry_does_a_limited_amount_of_work(group: DrivenFSM) -> None:
    """A thousand clients may share the entry, and no request is served while it is applied."""
    deletes = [(DELETE_RANGE, 0, b"b", encode_range_delete(None, 2))] * 3
    first, second, third = group.fsm.apply(group.fsm.last_applied + 1, 0, WriteBatch([Writes(0, 0, deletes)]))
    assert [decode_deleted(each) for each in (first, second, third)] == [(2, b"d"), (1, None), (0, None)]
    group.apply(entry(PUT, b"a", b"." * LIMITS.bytes_read_max))
    value = encode_transaction(value_check(b"a", b"." * LIMITS.bytes_read_max), [Change(b"b", b"")])
    reads = [(TRANSACT, 0, b"a", value)] * 2
    done, refusal = group.fsm.apply(group.fsm.last_applied + 1, 0, WriteBatch([Writes(0, 0, reads)]))
    assert decode_verdict(done).is_done
    assert isinstance(refusal, Busy)
    assert decode_verdict(group.apply(entry(*reads[0][::2], value))).is_done


def test_a_range_delete_stops_where_ownership_ends(group: DrivenFSM) -> None:
    group.apply(AssignRanges(Ownership(1, (KeyRange(b"a", b"b"), KeyRange(b"b", b"c")))))
    assert group.delete_range(b"a", None) == (2, b"c")
    assert group.delete_range(b"a", b"c") == (0, None)
    assert group.pairs().keys() == {b"c", b"d"}


# --- Determinism ------------------------------------------------------------------------------------------------------

KEYS = st.sampled_from([b"a", b"b", b"c", b"d", b"e", b"f"])
SMALL = st.integers(1, 12)
OPERATIONS = (
    st.builds(entry, st.sampled_from((PUT, SWAP, DELETE)), KEYS, st.just(b"1"))
    | st.builds(entry, st.just(GRANT), KEYS, st.sampled_from((1000, 3000)).map(encode_number))
    | st.builds(entry, st.sampled_from((RENEW, REVOKE)), KEYS, SMALL.map(encode_number))
    | st.builds(
        lambda key, read, changes: entry(TRANSACT, key, encode_transaction(value_check(key, read), changes)),
        KEYS,
        st.sampled_from([b"1", None]),
        st.lists(st.tuples(KEYS, st.just(0) | SMALL).map(lambda each: Change(each[0], b"1", each[1])), max_size=3),
    )
    | st.builds(lambda key, ttl: entry(PUT_FOR, key, encode_expiring(b"1", ttl)), KEYS, st.sampled_from((1000, 1400)))
    | st.builds(lambda key: entry(ADD, key, encode_addition(1, 1000)), KEYS)
    | st.builds(lambda key: entry(DELETE_RANGE, key, encode_range_delete(b"e", 2)), st.sampled_from([b"a", b"b"]))
)


@pytest.mark.gate
@settings(deadline=None, max_examples=60)
@given(st.lists(st.tuples(st.sampled_from((0, 1, 700)), OPERATIONS), max_size=60), st.integers(1, 9))
def test_replicas_converge(steps: list[tuple[int, Operation]], restarted_every: int) -> None:
    """This holds even if one replica is repeatedly rebuilt from its rows. The watch history also matches the actual
    changes.
    """
    steady, restarted = filled(), filled()
    for count, (passed_ms, operation) in enumerate(steps):
        if count % restarted_every == 0:
            restarted.restart()
        outcomes = []
        for group in (steady, restarted):
            group.now_ms += passed_ms
            outcomes.append(repr(group.apply(operation)))
        assert outcomes[0] == outcomes[1]
        assert steady.pairs() == restarted.pairs()
        leases = steady.fsm.leases
        assert {key for lease in leases._leases.values() for key in lease.keys} == leases.attached.keys()
        assert leases.attached.keys() <= steady.pairs().keys()
    copy: dict[bytes, bytes] = {}
    for _, changed in steady.fsm.history.after(0, b"", None, 1 << 20)[0]:
        for key, value, _, _ in changed:
            if value is None:
                del copy[key]
            else:
                copy[key] = value
    assert copy == steady.pairs()
