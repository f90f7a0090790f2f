"""The snapshots of a live copy behave like dictionaries, and share their pairs."""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from madkv.client.coordination.snapshots import EMPTY

KEYS = [b"%d" % number for number in range(40)]
CHANGES = st.dictionaries(st.sampled_from(KEYS), st.sampled_from([None, b"", b"a", b"b"]), max_size=4)


@given(st.lists(CHANGES, max_size=12))
def test_each_snapshot_keeps_the_pairs_of_its_moment(steps):
    first = dict.fromkeys(KEYS[:30], b"first")
    history = [(EMPTY.after(first), first)]
    for changes in steps:
        snapshot, pairs = history[-1]
        pairs = {key: value for key, value in (pairs | changes).items() if value is not None}
        history.append((snapshot.after(changes), pairs))
    for snapshot, pairs in history:
        assert len(snapshot) == len(pairs)
        assert [snapshot.get(key.decode()) for key in KEYS] == [pairs.get(key) for key in KEYS]
        assert [key in snapshot for key in KEYS] == [key in pairs for key in KEYS]
        assert snapshot == dict(snapshot) == pairs and sorted(snapshot.values()) == sorted(pairs.values())
    assert not EMPTY


def test_a_deleted_key_is_missing():
    snapshot = EMPTY.after(dict.fromkeys(KEYS, b"")).after({b"0": None})
    with pytest.raises(KeyError):
        snapshot["0"]
    assert snapshot.get(b"0", b"default") == b"default" and snapshot["1"] == b"" and 1 not in snapshot


def test_a_change_does_not_copy_the_other_pairs():
    snapshot = EMPTY.after({b"%d" % number: b"" for number in range(20_000)})
    tracemalloc.start()
    try:
        assert len(snapshot.after({b"new": b""})) == 20_001
        assert tracemalloc.get_traced_memory()[1] < 20_000
    finally:
        tracemalloc.stop()
