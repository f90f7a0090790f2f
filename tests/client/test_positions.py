"""Positions, and the changes that carry them, without a store."""

import copy
import pickle
from functools import partial
from itertools import pairwise
from random import Random

import pytest

from madkv import Change, Diff, InvalidArgument
from madkv.client.coordination.changes import new_change
from madkv.client.coordination.positions import Position

KEYS = [bytes([letter]) + rest for letter in b"abcdef" for rest in (b"", b"\0", b"x")]
STORE = b"12345678"
POSITION = Position((b"a", b"b"), STORE).raised([(b"a", b"b")], b"am", 7)


@pytest.mark.parametrize("seed", range(30))
def test_a_position_has_the_number_of_each_key_in_as_few_parts_as_possible(seed):
    draw = Random(seed)
    start, before = watched = draw.choice([b"", b"a", b"b\0"]), draw.choice([None, b"e", b"fx"])
    numbers = {key: 0 for key in [b"", *KEYS] if start <= key and (before is None or key < before)}
    position = Position(watched, STORE)
    for step in range(40):
        limit = draw.choice([None, before, draw.choice(KEYS)])
        if limit is not None and draw.random() < 0.2:
            position = position.below(limit)
            numbers |= {key: 0 for key in numbers if key >= limit}
        else:
            bounds = [start, *sorted(draw.sample(list(numbers)[1:], draw.randrange(4))), before]
            ranges = list(pairwise(bounds))[draw.randrange(2) :: 2]
            number = step + draw.randrange(10)
            position = position.raised(ranges, limit, number)
            for key in numbers:
                if any(low <= key < min(high or b"z", limit or b"z") for low, high in ranges):
                    numbers[key] = max(numbers[key], number)
        assert {key: position.number_of(key) for key in numbers} == numbers
        values = list(numbers.values())
        assert len(position.starts) == 1 + sum(a != b for a, b in pairwise(values))
        parts = list(position.parts(start, before))
        assert {key: n for low, high, n in parts for key in numbers if low <= key < (high or b"z")} == numbers
        assert Position.decode(position.encode(), watched) == position


def test_a_position_may_be_bytes_or_have_a_line_end():
    assert Position.decode(POSITION.encode().encode() + b"\r\n", POSITION.watched) == POSITION


def test_a_damaged_position_is_refused():
    text = POSITION.encode()
    truncated = [text[:length] for length in range(len(text))]
    altered = [text[:at] + ("B" if text[at] == "A" else "A") + text[at + 1 :] for at in range(len(text) - 1)]
    for damaged in *truncated, *altered, text + "AAAA", text + "\udcff", "é":
        with pytest.raises(InvalidArgument, match="is not a position, or it is damaged"):
            Position.decode(damaged, POSITION.watched)


@pytest.mark.parametrize("watched", [(b"a", None), (b"", b"ab"), (b"a", b"c")])
def test_a_position_of_another_range_is_refused(watched):
    with pytest.raises(InvalidArgument, match="another range"):
        Position.decode(POSITION.encode(), watched)


def with_facts(kind, key, value):
    return new_change(kind, key, value, (7, 7, True, partial(POSITION.below, b"b")))


def test_a_change_is_a_pair():
    key, value = change = with_facts(Change, b"b", b"1")
    assert change == (key, value) == Change(b"b", b"1") and hash(change) == hash((b"b", b"1"))
    assert sorted([change, Change(b"a", b"2"), (b"c", b"0")]) == [(b"a", b"2"), change, (b"c", b"0")]
    assert repr(change) == "Change(key=b'b', value=b'1')"
    assert change._asdict() == {"key": b"b", "value": b"1"} and Change.__match_args__ == ("key", "value")


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_a_pickled_change_keeps_its_attributes(protocol):
    diff = with_facts(Diff, b"k", b"new")
    diff.previous = b"old"
    for each in pickle.loads(pickle.dumps(diff, protocol)), copy.deepcopy(diff):
        assert (type(each), each, each.previous) == (Diff, diff, b"old")
        assert (each.version, each.position, each.is_merged) == (7, POSITION.encode(), True)


@pytest.mark.parametrize("module", [b"madkv.client.watches", b"madkv.client.coordination.watches"])
def test_the_pickles_of_earlier_releases_load(module):
    change = pickle.loads(b"\x80\x03c%b\nChange\nC\x01kC\x01v\x86\x81." % module)
    assert type(change) is Change and change == (b"k", b"v") and not change.is_start and not change.is_merged


def test_a_test_can_construct_a_change_with_all_attributes():
    change = Change(b"k", b"v", version=7, position="p", is_merged=True, is_repeat=True)
    assert (change, change.version, change.position) == ((b"k", b"v"), 7, "p")
    assert change.is_merged and change.is_repeat and not change.is_expired
    assert Change(b"k", None, is_expired=True).is_expired
    plain = Change(b"k", None)
    assert (plain.version, plain.is_expired, plain.is_merged, plain.is_repeat) == (0, False, False, False)
    diff = Diff(b"k", b"new", previous=b"old", version=3)
    assert (diff.previous, diff.version) == (b"old", 3)


def test_a_change_with_another_key_keeps_its_attributes():
    change = with_facts(Change, b"b", b"1")
    shorter = change._replace(key=b"")
    assert (shorter, shorter.version, shorter.position) == ((b"", b"1"), 7, change.position)


def test_a_position_after_a_start_marker_remembers_the_highest_numbers():
    whole = [(b"", None)]
    before = Position((b"", None), b"12345678").raised(whole, None, 5).raised(whole, b"m", 9)
    listing = Position.decode(before.started_over().raised(whole, b"c", 20).encode(), (b"", None))
    again = Position.decode(listing.started_over().encode(), (b"", None))
    assert [again.earlier.number_of(key) for key in (b"a", b"d", b"x")] == [20, 9, 5]
    assert again.has_had(b"d", 9) and not again.has_had(b"x", 6) and not again.has_had(b"d", 0)
    complete = again.raised(whole, None, 30)
    assert Position.decode(complete.encode(), (b"", None)) == Position((b"", None), b"12345678", (b"",), (30,))
