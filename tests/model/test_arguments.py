"""Range and prefix arguments."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from madkv.errors import InvalidArgument
from madkv.model.arguments import check_scan, range_of

keys = st.lists(st.sampled_from([0, 97, 98, 254, 255]), max_size=4).map(bytes)


@given(keys, st.none() | keys, st.none() | keys)
def test_a_range_covers_exactly_the_keys_between_its_inclusive_bounds(
    key: bytes, start: bytes | None, end: bytes | None
) -> None:
    first, before = range_of(start, end, None)
    is_in = first <= key and (before is None or key < before)
    assert is_in == ((start or b"") <= key and (end is None or key <= end))
    first, last = check_scan(start, end)
    assert (first <= key <= last) == is_in


@given(keys, keys)
def test_a_prefix_covers_exactly_the_keys_that_start_with_it(key: bytes, prefix: bytes) -> None:
    first, before = range_of(None, None, prefix)
    assert (first <= key and (before is None or key < before)) == key.startswith(prefix)
    first, last = check_scan(None, None, prefix)
    for each in key, key.ljust(511, b"\xff"):
        assert (first <= each <= last) == each.startswith(prefix)


@pytest.mark.gate
@given(keys, st.none() | keys, st.none() | keys, keys)
def test_bounds_narrow_a_prefix(key: bytes, start: bytes | None, end: bytes | None, prefix: bytes) -> None:
    is_in = key.startswith(prefix) and (start or b"") <= key and (end is None or key <= end)
    first, before = range_of(start, end, prefix)
    assert (first <= key and (before is None or key < before)) == is_in
    first, last = check_scan(start, end, prefix)
    assert (first <= key <= last) == is_in


@given(keys, keys)
def test_a_range_can_start_after_a_longest_key(tail: bytes, other: bytes) -> None:
    longest = tail.rjust(511, b"\xff")
    for first, _ in range_of(longest + b"\0", None, None), check_scan(longest + b"\0", None):
        for key in longest, other, other.rjust(511, b"\xff"), longest[: -len(other) - 1] + other:
            assert (first <= key) == (longest < key)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ((b"a" * 511 + b"\0\0", None, None), "at most 511 bytes"),
        ((1, None, None), "are bytes or str"),
        ((None, None, bytearray(b"a")), "are bytes or str"),
        ((None, b"a" * 512, None), "at most 511 bytes"),
        ((None, None, b"a" * 512), "at most 511 bytes"),
    ],
)
def test_invalid_arguments_are_refused(arguments: tuple[bytes, bytes, bytes], words: str) -> None:
    with pytest.raises(InvalidArgument, match=words):
        range_of(*arguments)
    with pytest.raises(InvalidArgument, match=words):
        check_scan(*arguments)
