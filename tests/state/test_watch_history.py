"""The history of changes that a replica keeps for watchers."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from madkv.limits import CHANGES_BYTES_MAX, CHANGES_RESPONSE_BYTES_MAX, CHANGES_SCANNED_MAX
from madkv.state.operations import OpenSession, WriteBatch
from madkv.state.state_machine import StateMachine
from madkv.state.watch_history import SCANNED_ENTRY_CHANGES_MAX, WatchHistory
from madkv.storage.memory import MemoryStore
from madkv.wire.versions import Event
from madkv.wire.writes import DELETE, PUT, SWAP, Writes
from tools.fixtures.writes import entry

ALL = b"", None, 1 << 18
KEYS = st.integers(0, 40).map(lambda number: b"%02d" % number)


def event(key: bytes, value: bytes | None) -> Event:
    """Return a change of a group that has no versions."""
    return key, value, 0, 0


def test_the_state_machine_records_its_changes() -> None:
    """Retried writes and deletes of missing keys are not changes."""
    fsm = StateMachine(MemoryStore())
    fsm.apply(1, 0, OpenSession(b"a" * 16))
    put = entry(PUT, b"a", b"1", 1, 1, 1)
    fsm.apply(2, 0, put)
    fsm.apply(3, 0, put)
    fsm.apply(4, 0, entry(DELETE, b"b"))
    writes = [(SWAP, 2, b"b", b"2"), (DELETE, 3, b"a", b""), (PUT, 4, b"c", b"3"), (PUT, 5, b"c", b"")]
    fsm.apply(5, 0, WriteBatch([Writes(1, 1, writes)]))
    both = [(2, [event(b"a", b"1")]), (5, [event(b"b", b"2"), event(b"a", None), event(b"c", b"3"), event(b"c", b"")])]
    changes = fsm.history
    assert changes.after(0, *ALL) == (both, None)
    assert changes.after(2, *ALL) == (both[1:], None)
    assert changes.after(5, *ALL) == ([], None)
    assert changes.after(0, b"b", b"c", 1 << 18) == ([(5, [event(b"b", b"2")])], None)
    assert changes.count == 5
    fsm.restore(fsm.decode_rows([]), 7)
    assert (changes.horizon, changes.count, changes.size_bytes) == (7, 0, 0)


def test_the_oldest_entries_are_evicted() -> None:
    """`horizon` is the last evicted entry, and the history after it is complete."""
    changes = WatchHistory()
    value = bytes(1 << 16)
    last = 3 * CHANGES_BYTES_MAX // len(value)
    for index in range(1, last + 1):
        changes.add(index, [event(b"key", value)])
        assert changes.size_bytes <= CHANGES_BYTES_MAX
    kept = []
    position: int | None = changes.horizon
    while position is not None:
        found, position = changes.after(position, *ALL)
        kept += [index for index, _ in found]
    assert kept == list(range(changes.horizon + 1, last + 1))
    assert len(kept) == changes.count > CHANGES_BYTES_MAX // len(value) * 9 // 10


def test_an_entry_too_large_for_a_response_clears_the_history() -> None:
    """Earlier entries must not be served as if nothing had followed them."""
    changes = WatchHistory()
    changes.add(1, [event(b"a", b"1")])
    changes.add(2, [event(b"%d" % number, bytes(1 << 20)) for number in range(2)])
    assert (changes.horizon, changes.count) == (2, 0)
    changes.add(3, [event(b"a", b"2")])
    assert changes.after(2, *ALL) == ([(3, [event(b"a", b"2")])], None)


@pytest.mark.parametrize("size", [1, 1 << 10, 1 << 19, (1 << 20) - 100])
def test_responses_are_bounded_and_never_split_an_entry(size: int) -> None:
    changes = WatchHistory()
    entries = [
        (index, [event(b"%d" % number, bytes(size)) for number in range(index % 2 + 1)]) for index in range(1, 16)
    ]
    for each in entries:
        changes.add(*each)
    got = []
    position: int | None = 0
    while position is not None:
        found, position = changes.after(position, *ALL)
        assert sum(len(key) + len(value or b"") for _, changed in found for key, value, _, _ in changed) <= (
            CHANGES_RESPONSE_BYTES_MAX
        )
        assert position is None or position == found[-1][0]
        got += found
    expected = [each for each in entries if sum(len(value) for _, value, _, _ in each[1]) < CHANGES_RESPONSE_BYTES_MAX]
    assert got == [each for each in expected if each[0] > changes.horizon]


def test_a_response_scans_a_bounded_number_of_changes() -> None:
    changes = WatchHistory()
    for index in range(1, 2 * CHANGES_SCANNED_MAX):
        changes.add(index, [event(b"a" if index % 16 else b"b", b"")])
    found, last = changes.after(0, b"b", None, 1 << 18)
    assert (len(found), last) == (CHANGES_SCANNED_MAX // 16, CHANGES_SCANNED_MAX)
    assert changes.after(last, b"b", None, 1 << 18)[1] is None


def test_a_watch_passes_over_unrelated_entries_in_few_steps() -> None:
    """Thousands of watchers may reconnect after a leader change."""
    changes = WatchHistory()
    for index in range(1, 20_000):
        changes.add(index, [event(b"b" if index == 9999 else b"%c%d" % (b"ac"[index % 2], index), b"")])
    changes.scanned_max = 150
    assert changes.after(2, b"b", b"c", 1 << 18) == ([(9999, [event(b"b", b"")])], None)


@pytest.mark.parametrize("seed", range(3))
def test_skipping_runs_misses_no_change_while_entries_are_evicted(seed: int) -> None:
    random, changes, added = Random(seed), WatchHistory(), []
    changes.bytes_max = 200_000
    for index in range(2, 6000, 2):
        added.append((index, [event(b"%03d" % random.randrange(1000), b"") for _ in range(random.randint(1, 2))]))
        changes.add(*added[-1])
        if index % 50 == 0:
            after, first = random.randint(changes.horizon, index), random.randrange(1000)
            start, before = b"%03d" % first, random.choice([b"%03d" % min(999, first + 1), b"%03d~" % first, None])
            within = [
                (at, [each for each in changed if start <= each[0] < (before or b"~")])
                for at, changed in added[after // 2 :]
            ]
            assert changes.after(after, start, before, 1 << 18) == ([each for each in within if each[1]], None)
    assert changes.horizon > 3000


@given(st.lists(KEYS, min_size=SCANNED_ENTRY_CHANGES_MAX + 1, max_size=60), KEYS, KEYS)
def test_a_large_entry_yields_the_changes_of_a_range_in_their_order(keys, start, before) -> None:
    changed = [event(key, b"%d" % number) for number, key in enumerate(keys)]
    changes = WatchHistory()
    changes.add(1, changed)
    wanted = [change for change in changed if start <= change[0] < before]
    assert changes.after(0, start, before, 1 << 18) == ([(1, wanted)] if wanted else [], None)
