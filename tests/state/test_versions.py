"""Versions, tombstones and ordered keys in the state machine."""

from contextlib import closing

import pytest

from madkv.errors import Locked, Rejected
from madkv.levels import VERSIONS_LEVEL, mark_of
from madkv.limits import MIB, TRANSACTION_READ_BYTES_MAX, VALUE_BYTES_MAX
from madkv.model.ranges import KeyRange
from madkv.server.split.split_copy import Copy
from madkv.state import tombstones
from madkv.state.operations import Expire, Ingest, Purge, RaiseLevel, Settle
from madkv.state.tombstones import Tombstone, Tombstones
from madkv.state.versions import MARK_KEY
from madkv.wire.handover import PAIR, Record
from madkv.wire.transactions import SAME_VALUE, Change, ReadSet, encode_expiring, encode_number, encode_transaction
from madkv.wire.two_phase import RESOLVE_COMMIT, PreparedTransaction, encode_commit, encode_prepare
from madkv.wire.versions import ABSENT, NEXT, OLDEST, numbered_key
from madkv.wire.writes import COMMIT, DELETE, EXPIRE, PREPARE, PUT, PUT_FOR, SWAP, TRANSACT
from tests.state.driven_fsm import DrivenFSM
from tests.state.split_groups import ALL, EPOCH, MOVING, STAYING, TRANSACTION, Group
from tools.fixtures.writes import entry

APPEND = Change(b"log/" + NEXT, b"event", is_stamped=True)


def put(group: DrivenFSM, key: bytes, value: bytes = b"v", ttl_ms: int = 0) -> int:
    """Write a pair, and return its version."""
    group.apply(entry(PUT_FOR, key, encode_expiring(value, ttl_ms)) if ttl_ms else entry(PUT, key, value))
    return group.fsm.get_versioned(key)[1]


def delete(group: DrivenFSM, key: bytes) -> Tombstone:
    """Write and delete a key, and return the tombstone that it should have."""
    version = put(group, key)
    assert group.apply(entry(DELETE, key))
    return key, version + 1, False


def hide(group: DrivenFSM, events_max: int = 100) -> None:
    """Let the keys expire whose TTL is at most a second, without deleting them."""
    group.now_ms += 2000
    group.apply(Expire(group.now_ms, deletions=0, events_max=events_max))


def tombstones_of(group: DrivenFSM) -> list[Tombstone]:
    return list(group.fsm.pairs.tombstones.after(0, b"", None))


def has_version(key: bytes, version: int) -> ReadSet:
    checks = ReadSet()
    checks.version_check(key, version)
    return checks


def append(group: DrivenFSM) -> object:
    return group.apply(entry(TRANSACT, APPEND.key, encode_transaction(ReadSet(), [APPEND])))


# --- Versions ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("value", [b"", mark_of(b"other"), mark_of(b"other") + encode_number(7) + b"rest"], ids=len)
def test_an_older_value_is_read_whole_even_if_it_looks_like_a_stored_one(value: bytes) -> None:
    group = DrivenFSM(VERSIONS_LEVEL - 1)
    put(group, b"k", value)
    group.apply(RaiseLevel(VERSIONS_LEVEL))
    group.restart()
    assert group.fsm.get_versioned(b"k") == (value, OLDEST)
    assert group.pairs() == {b"k": value}
    with closing(group.fsm.scan_view(b"a", b"z")) as view:
        assert view.page() == [(b"k", value)]
    assert group.apply(entry(SWAP, b"k", b"new")) == value


def test_a_value_may_begin_with_the_mark_of_its_own_group() -> None:
    group = DrivenFSM()
    value = group.fsm.pairs.mark + encode_number(7) + b"rest"
    assert put(group, b"k", value) == OLDEST + 1
    assert group.pairs() == {b"k": value}


def test_the_first_write_after_the_upgrade_outdates_an_older_pair() -> None:
    group = DrivenFSM(VERSIONS_LEVEL - 1)
    put(group, b"k")
    assert group.fsm.leases.token == 0
    group.apply(RaiseLevel(VERSIONS_LEVEL))
    group.restart()
    assert group.transact(has_version(b"k", OLDEST), Change(b"k", b"v")).token > OLDEST
    assert group.transact(has_version(b"k", OLDEST), Change(b"k", b"v")).conflict == b"k"


def test_a_repeated_upgrade_keeps_the_mark() -> None:
    group = DrivenFSM()
    version = put(group, b"k")
    group.apply(RaiseLevel(VERSIONS_LEVEL))
    group.restart()
    assert group.fsm.get_versioned(b"k") == (b"v", version)


def test_a_group_does_not_start_without_its_mark() -> None:
    group = DrivenFSM()
    group.restart()
    del group.rows[MARK_KEY]
    with pytest.raises(ValueError, match="the mark"):
        group.restart()


def test_a_version_rises_over_a_deletion_and_a_restart() -> None:
    group = DrivenFSM()
    _, number, _ = delete(group, b"k")
    group.restart()
    assert group.fsm.get_versioned(b"k") == (None, ABSENT)
    assert put(group, b"k") > number


def test_the_token_of_a_lock_is_its_version() -> None:
    group = DrivenFSM()
    put(group, b"lock", ttl_ms=1000)
    hide(group)
    token = group.transact(ReadSet(), Change(b"lock", b"holder", group.grant(), is_stamped=True)).token
    assert group.fsm.get_versioned(b"lock") == (encode_number(token) + b"holder", token)


def test_a_new_ttl_takes_a_number_and_keeps_the_version() -> None:
    group = DrivenFSM()
    version, index = put(group, b"k"), group.fsm.last_applied
    group.apply(entry(EXPIRE, b"k", encode_number(5000)))
    group.transact(ReadSet(), Change(b"k", SAME_VALUE))
    assert group.fsm.get_versioned(b"k") == (b"v", version)
    entries, _ = group.fsm.history.after(index, b"", None, MIB)
    assert [changes for _, changes in entries] == [[(b"k", b"v", version + step, version)] for step in (1, 2)]


def test_a_hidden_key_has_the_version_of_a_missing_one() -> None:
    group = DrivenFSM()
    version = put(group, b"k", ttl_ms=1000)
    hide(group)
    assert group.transact(has_version(b"k", version)).conflict == b"k"
    assert group.transact(has_version(b"k", ABSENT)).is_done


def test_checks_of_versions_are_charged_for_the_values() -> None:
    group, checks = DrivenFSM(), ReadSet()
    version = put(group, b"k", bytes(VALUE_BYTES_MAX))
    for _ in range(4 * TRANSACTION_READ_BYTES_MAX // VALUE_BYTES_MAX):
        checks.version_check(b"k", version)
    assert isinstance(group.apply(entry(TRANSACT, b"k", encode_transaction(checks, []))), Rejected)


def test_an_unlisted_mass_expiry_takes_a_number() -> None:
    group = DrivenFSM()
    seen = max(put(group, key, ttl_ms=1000) for key in (b"a", b"b", b"c"))
    hide(group, events_max=2)
    assert group.fsm.history.number_horizon == group.fsm.leases.token > seen
    group.pass_ms(1)
    assert [key for key, _, _ in group.fsm.pairs.tombstones.after(seen, b"", None)] == [b"a", b"b", b"c"]


# --- Tombstones -------------------------------------------------------------------------------------------------------


def test_each_kind_of_deletion_leaves_a_tombstone() -> None:
    group = DrivenFSM()
    delete(group, b"delete")
    for key in b"range", b"transaction":
        put(group, key)
    put(group, b"ttl", ttl_ms=1000)
    group.bind(b"lease", group.grant(1))
    group.delete_range(b"range", b"s")
    group.transact(ReadSet(), Change(b"transaction", None), Change(b"missing", None))
    group.pass_ms(2000)
    group.restart()
    found = {key: is_expired for key, _, is_expired in tombstones_of(group)}
    assert found == {b"delete": False, b"range": False, b"transaction": False, b"ttl": True, b"lease": True}


@pytest.mark.parametrize("flush_every", [1, 7, 1000])
def test_the_ring_has_every_deletion_after_its_horizon(monkeypatch: pytest.MonkeyPatch, flush_every: int) -> None:
    for name, value in ("CHUNK_BYTES", 100), ("CHUNKS_MAX", 3), ("ROW_BYTES", 32):
        monkeypatch.setattr(tombstones, name, value)
    ring, rows, latest = Tombstones(), dict[bytes, bytes](), {}
    for number in range(1, 201):
        key = b"%d" % (number * 7 % 30)
        latest[key] = key, number, number % 3 == 0
        ring.add(*latest[key])
        if number % flush_every == 0 or number == 200:
            rows = {key: row for key, row in (rows | ring.take_changes()).items() if row is not None}
            horizon, ring = ring.horizon, Tombstones.of(rows.items())
            assert ring.horizon == horizon
        expected = sorted(each for each in latest.values() if each[1] > ring.horizon)
        assert list(ring.after(ring.horizon, b"", None)) == expected
        assert list(ring.after(number - 5, b"1", b"2")) == [
            each for each in expected if each[1] > number - 5 and each[0].startswith(b"1")
        ]
    assert 200 - 3 * 9 <= ring.horizon <= 200 - 2 * 8, "a chunk holds 8 or 9"
    assert len(rows) <= 1 + 3 * 4 and max(map(len, rows.values())) == 32


# --- Splits -----------------------------------------------------------------------------------------------------------


def hand_over(source: Group, target: Group) -> None:
    source.fence()
    with closing(Copy(source.fsm, source.store, MOVING, EPOCH)) as copy:
        pairs = [copy._record(key, stored) for key, stored in source.store.pairs(MOVING.start, None)]
        target.apply(Ingest(EPOCH, b"".join(pairs + copy.clock_and_leases())))
    target.assign(EPOCH + 1, MOVING)


def test_a_split_keeps_versions_under_the_mark_of_its_target() -> None:
    source, target = Group(ALL, level=VERSIONS_LEVEL - 1), Group()
    tricky = target.fsm.pairs.mark + encode_number(7) + b"rest"
    put(source, b"old", tricky)
    source.apply(RaiseLevel(VERSIONS_LEVEL, mark_of(b"other")))
    version = put(source, b"new")
    hand_over(source, target)
    assert [target.fsm.get_versioned(key) for key in (b"old", b"new")] == [(tricky, OLDEST), (b"v", version)]
    assert put(target, b"new") > target.fsm.history.number_horizon > source.fsm.leases.token


def test_a_source_without_versions_gives_its_pairs_the_oldest() -> None:
    source, target = Group(ALL, level=VERSIONS_LEVEL - 1), Group()
    put(source, b"old")
    hand_over(source, target)
    assert target.fsm.get_versioned(b"old") == (b"v", OLDEST)


def test_a_split_adds_the_tombstones_of_the_moving_keys_to_those_of_its_target(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tombstones, "CHUNK_BYTES", 20)
    source, target = Group(ALL), Group()
    source.fsm.pairs.tombstones.horizon = OLDEST
    _, *moving = [delete(source, key) for key in (b"a", b"m", b"n", b"o", b"p")]
    target.ingest(Record(PAIR, b"swept", b"", (1, 2, 0)))
    target.pass_ms(1)
    (own,) = tombstones_of(target)
    hand_over(source, target)
    target.restart()
    assert (tombstones_of(target), target.fsm.pairs.tombstones.horizon) == ([*moving, own], OLDEST)


def test_a_purge_leaves_no_tombstones_and_takes_no_number() -> None:
    group = Group(ALL)
    put(group, b"m")
    put(group, b"n", ttl_ms=1000)
    hide(group)
    group.fence()
    group.assign(EPOCH + 1, STAYING)
    token = group.fsm.leases.token
    assert group.apply(Purge(100, b"m")) is None
    assert (list(group.store.pairs(b"", None)), tombstones_of(group), group.fsm.leases.token) == ([], [], token)


# --- Ordered keys -----------------------------------------------------------------------------------------------------


def test_each_append_of_a_transaction_ends_with_its_version() -> None:
    group = DrivenFSM()
    last = group.transact(ReadSet(), APPEND, Change(b"other", b""), APPEND._replace(ttl_ms=1000)).token
    first, second = numbered_key(b"log/", last - 2), numbered_key(b"log/", last)
    assert list(group.pairs()) == [first, second, b"other"]
    assert [group.fsm.get_versioned(key)[1] for key in (first, second)] == [last - 2, last]
    group.pass_ms(2000)
    assert list(group.pairs()) == [first, b"other"]


def test_an_append_does_not_replace_a_key() -> None:
    group = DrivenFSM()
    taken = numbered_key(b"log/", group.fsm.leases.token + 2)
    put(group, taken)
    assert isinstance(append(group), Rejected)
    assert group.pairs() == {taken: b"v"}


@pytest.mark.parametrize("is_beyond", [False, True])
def test_an_append_is_refused_if_a_split_lies_beyond_its_number(is_beyond: bool) -> None:
    group = Group(KeyRange(numbered_key(b"log/", OLDEST + 1 + is_beyond)))
    assert isinstance(append(group), Rejected) == is_beyond
    assert bool(group.pairs()) != is_beyond


@pytest.mark.parametrize("is_read", [True, False])
def test_an_append_respects_a_lock_on_the_key_that_it_would_get(is_read: bool) -> None:
    """The lock does not cover the placeholder."""
    group, checks, changes = Group(ALL), ReadSet(), []
    if is_read:
        checks.range_check(b"log/", b"log/1", [])
    else:
        changes.append(Change(numbered_key(b"log/", OLDEST + 1), None))
    group.call(PREPARE, b"log/", encode_prepare(PreparedTransaction(TRANSACTION, 1, checks, changes)), 1)
    assert isinstance(append(group), Locked)
    group.call(COMMIT, APPEND.key, encode_commit([2], ReadSet(), [APPEND]), 2)
    assert not group.pairs()
    group.apply(Settle(((RESOLVE_COMMIT, TRANSACTION),)))
    append(group)
    assert list(group.pairs().values()) == [b"event"]
