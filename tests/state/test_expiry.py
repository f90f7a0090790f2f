"""Keys with a TTL at format level 5: limits, bounded work and damage. test_expiry_model.py covers the semantics."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from madkv.errors import Busy, InvalidArgument, Rejected
from madkv.levels import LeaseLimits
from madkv.limits import MIB
from madkv.operate.rows import ServerRows
from madkv.state.operations import Expire, OpenSession, RaiseLevel, Settle
from madkv.storage.batch import Batch
from madkv.storage.memory import next_page
from madkv.storage.offline.check import check_data, identify
from madkv.storage.overlay import OverlaidPairs
from madkv.storage.records import INDEX_START, Damaged
from madkv.wire.transactions import Change, ReadSet, encode_expiring, encode_number, encode_transaction
from madkv.wire.ttls import LEASED
from madkv.wire.two_phase import RESOLVE_COMMIT, PreparedTransaction, TransactionId, encode_prepare
from madkv.wire.versions import EXPIRED
from madkv.wire.writes import DELETE, EXPIRE, PREPARE, PUT_FOR, TRANSACT
from tests.state.driven_fsm import DrivenFSM
from tools.fixtures.stores import commit, entries, opened
from tools.fixtures.writes import entry

TRANSACTION = TransactionId(7, 1, 1)


def put_for(key: bytes, ttl_ms: int = 1000, value: bytes = b"v", *numbers: int) -> Any:
    return entry(PUT_FOR, key, encode_expiring(value, ttl_ms), *numbers)


def prepare(checks: ReadSet, *changes: Change) -> Any:
    return entry(PREPARE, b"a", encode_prepare(PreparedTransaction(TRANSACTION, 1, checks, list(changes))))


def fill(group: DrivenFSM, count: int, prefix: bytes = b"k", value: bytes = b"v") -> None:
    changes = [Change(b"%b%05d" % (prefix, number), value, ttl_ms=1000) for number in range(count)]
    assert group.transact(ReadSet(), *changes).is_done


def hide_all(group: DrivenFSM) -> None:
    group.now_ms += 1001
    group.apply(Expire(group.now_ms, 0))


def test_a_key_is_visible_in_the_millisecond_of_its_deadline() -> None:
    """The write may have happened at the end of its millisecond."""
    group = DrivenFSM()
    group.apply(put_for(b"k"))
    group.pass_ms(1000)
    assert group.pairs()
    group.pass_ms(1)
    assert not group.pairs()


@pytest.mark.parametrize(("limits", "per_entry"), [({"pairs_deleted_max": 4}, 4), ({"bytes_deleted_max": 15}, 2)])
def test_one_entry_hides_all_keys_and_deletes_few(limits: dict[str, int], per_entry: int) -> None:
    group = DrivenFSM(lease_limits=LeaseLimits(**limits))
    fill(group, 9, value=bytes(10))
    for left in range(9 - per_entry, -per_entry, -per_entry):
        group.pass_ms(1001)
        assert not group.pairs()
        assert len(group.store) == group.fsm.expiring_keys == max(0, left)
        assert group.fsm.expiry.has_hidden == (left > 0)
    assert (len(group.store.index), group.fsm.tick_due_ms) == (0, None)


def test_overdue_keys_do_not_hold_up_the_deletion_of_others() -> None:
    group = DrivenFSM(lease_limits=LeaseLimits(pairs_deleted_max=4))
    fill(group, 10, b"a")
    checks = ReadSet()
    checks.range_check(b"a", b"b", group.pairs().items())
    group.apply(prepare(checks))
    fill(group, 2, b"b")
    for _ in range(3):
        group.pass_ms(1001)
        group.restart()
    assert (len(group.store), len(group.pairs()), group.fsm.expiry.next_deadline_ms) == (10, 10, None)
    woken = []
    group.fsm.expiry.on_earlier = lambda: woken.append(group.fsm.expiry.has_hidden)
    group.apply(Settle(((RESOLVE_COMMIT, TRANSACTION),)))
    assert (woken, group.pairs()) == ([True], {})


@pytest.mark.parametrize(("count", "value"), [(4097, b""), (17, bytes(MIB))], ids=["many", "long"])
def test_a_transaction_is_retried_rather_than_skip_too_many_hidden_keys(count: int, value: bytes) -> None:
    group = DrivenFSM()
    fill(group, count, value=value)
    hide_all(group)
    checks = ReadSet()
    checks.range_check(b"k", b"l", [])
    assert isinstance(group.apply(entry(TRANSACT, b"k", encode_transaction(checks, []))), Busy)
    assert count - 1000 <= len(group.store) < count, "each attempt deletes some"
    assert group.transact(checks).is_done


def test_a_page_reads_few_long_hidden_values() -> None:
    group = DrivenFSM()
    fill(group, 9, value=bytes(MIB))
    hide_all(group)
    assert next_page(group.fsm.visible.walk()) == ([], b"k00003")


def test_watchers_see_an_expiry_once_and_when_the_key_is_hidden() -> None:
    group = DrivenFSM()
    fill(group, 2)
    changes: list[Any] = []
    group.fsm.history.added = changes.extend
    hide_all(group)
    assert changes == [(b"k00000", None, 4, EXPIRED), (b"k00001", None, 5, EXPIRED)]
    assert group.apply(put_for(b"k00000", value=b"new")) is False
    group.pass_ms(1)
    assert (len(group.store), changes[2:]) == (1, [(b"k00000", b"new", 6, 6)])


def test_resolutions_that_search_large_ranges_for_overdue_keys_get_separate_entries() -> None:
    group = DrivenFSM()
    hide_all(group)
    fill(group, 1, value=bytes(MIB))
    checks, steps = ReadSet(), [(RESOLVE_COMMIT, TransactionId(7, 1, number)) for number in (1, 2)]
    checks.range_check(b"k", b"l", group.pairs().items())
    for _, transaction in steps:
        group.apply(entry(PREPARE, b"k", encode_prepare(PreparedTransaction(transaction, 1, checks, []))))
    assert len(list(group.fsm.prepared.divided(steps))) == 2


def test_an_overdue_key_that_its_transaction_renews_never_expires() -> None:
    group = DrivenFSM()
    group.apply(put_for(b"k"))
    group.apply(prepare(ReadSet(), Change(b"k", b"new", ttl_ms=1000)))
    changes: list[Any] = []
    group.fsm.history.added = changes.extend
    group.pass_ms(2000)
    group.apply(Settle(((RESOLVE_COMMIT, TRANSACTION),)))
    assert (changes, group.fsm.deadline_of(b"k")) == ([(b"k", b"new", 3, 3)], group.now_ms + 1000)


def test_a_snapshot_replaces_unflushed_deadlines(tmp_path: Path) -> None:
    with closing(opened(str(tmp_path))) as store:
        group = DrivenFSM(store=OverlaidPairs(store))
        group.apply(put_for(b"k"))
        assert list(group.store.index.pairs(INDEX_START, b"\xff"))
        group.store.forget()
        assert not list(group.store.index.pairs(INDEX_START, b"\xff"))


def test_a_key_on_a_lease_cannot_get_a_ttl_of_its_own() -> None:
    group = DrivenFSM()
    group.apply(put_for(b"lock"))
    group.bind(b"lock", group.grant())
    for ttl_ms in (0, 1):
        assert isinstance(group.apply(entry(EXPIRE, b"lock", encode_number(ttl_ms))), InvalidArgument)
    group.pass_ms(2000)
    assert (group.fsm.deadline_of(b"lock"), group.fsm.expiring_keys) == (LEASED, 0)


def test_the_limit_counts_keys_of_level_4_and_of_prepared_transactions() -> None:
    group = DrivenFSM(4, lease_limits=LeaseLimits(indexed_keys_max=3))
    group.apply(put_for(b"old", 9000))
    group.apply(RaiseLevel(5))
    group.apply(put_for(b"new"))
    group.apply(prepare(ReadSet(), Change(b"prepared", b"", ttl_ms=9000)))
    group.restart()
    one_more = encode_transaction(ReadSet(), [Change(b"new", b"", ttl_ms=1), Change(b"x", b"", ttl_ms=1)])
    assert [type(group.apply(each)) for each in (put_for(b"x"), entry(TRANSACT, b"x", one_more))] == [Rejected] * 2
    assert group.pairs() == {b"new": b"v", b"old": b"v"}
    assert [group.apply(put_for(b"new")), group.apply(put_for(b"old", 9000))] == [True, True]
    hide_all(group)
    assert isinstance(group.apply(put_for(b"x")), Busy), "there will be room in a moment"
    group.pass_ms(1)
    assert group.apply(put_for(b"x")) is False


def test_a_delayed_copy_of_a_rejected_write_does_not_execute() -> None:
    group = DrivenFSM(lease_limits=LeaseLimits(indexed_keys_max=1))
    group.apply(put_for(b"a"))
    write = put_for(b"b", 1000, b"v", group.apply(OpenSession(b"c" * 16)), 1, 1)
    refusal = group.apply(write)
    assert isinstance(refusal, Rejected)
    group.apply(entry(DELETE, b"a"))
    group.restart()
    assert repr(group.apply(write)) == repr(refusal)
    assert not group.pairs()


BY_DEADLINE = INDEX_START + encode_number(2000)


@pytest.mark.parametrize(
    ("pairs", "rows", "found"),
    [
        ({}, {}, ""),
        ({b"a": None}, {}, "a key with a TTL is missing"),
        ({}, {b"~ka": None}, "incomplete, or disagree"),
        ({}, {b"~ka": encode_number(2001)}, "incomplete, or disagree"),
        ({}, {BY_DEADLINE + b"a": b"b"}, "under the name of another key"),
        ({}, {b"~": encode_number(2) + encode_number(0) + b"~e"}, "would never expire"),
        ({}, {b"~": b"short"}, "the expiry watermark is invalid"),
        ({}, {b"~z": b""}, "a row of the expiry indexes is invalid"),
    ],
)
def test_check_finds_inconsistent_indexes(tmp_path: Path, pairs: Any, rows: Any, found: str) -> None:
    with closing(opened(str(tmp_path))) as store:
        group = DrivenFSM(store=OverlaidPairs(store))
        for key in (b"a", b"b"):
            group.apply(put_for(key))
        tables = {**group.store.freeze(), **pairs}, {**group.fsm.take_changes(), **rows}
        commit(store, Batch(None, entries(1, 3, 0), *tables, 3))
        if None in rows.values():
            with pytest.raises(Damaged, match="lost records"):
                store.sessions()
        elif not found:
            assert max(store.sessions())[0] < INDEX_START, "a start does not load the indexes"
    report = identify(tmp_path)
    check_data(tmp_path, report, lambda node: ServerRows(), lambda *_: None)
    assert bool(report.damage) == bool(found) and found in " ".join(map(str, report.damage.values()))


def test_a_key_without_a_ttl_is_looked_up_once_until_it_gets_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("madkv.state.expiry.MISSES_MAX", 2)
    group = DrivenFSM()
    group.apply(put_for(b"other"))
    expiry, looked_up = group.fsm.expiry, []
    get = expiry._index.get
    monkeypatch.setattr(type(expiry._index), "get", lambda _, row_key: looked_up.append(row_key) or get(row_key))
    assert not any(map(expiry.stored_deadline, (b"a", b"a", b"b", b"a", b"c", b"a")))
    assert looked_up == [b"~ka", b"~kb", b"~kc", b"~ka"]
    group.apply(put_for(b"a"))
    assert expiry.stored_deadline(b"a")
