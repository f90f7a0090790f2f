"""Wire encoding of key ranges: it round-trips and is canonical."""

import pytest

from madkv.model.ranges import KeyRange, Ownership

TWO = Ownership(7, (KeyRange(b"b", b"d"), KeyRange(b"m", None)))


def test_ownership_round_trips() -> None:
    assert Ownership.decode(TWO.encode()) == TWO


@pytest.mark.parametrize("ranges", [(KeyRange(b"c", b"b"),), (KeyRange(b"b", b"b"),), (KeyRange(), KeyRange(b"b"))])
def test_invalid_ranges_are_rejected(ranges: tuple[KeyRange, ...]) -> None:
    with pytest.raises(ValueError):
        Ownership(1, ranges)


def test_the_encoding_is_canonical() -> None:
    data = Ownership(1, (KeyRange(b"b", b"d"),)).encode()
    has_end = data.index(b"\0\1\1\0\1") + 2
    for flag in (0, 2, 255):  # an end key flagged as absent, and invalid flags
        with pytest.raises(ValueError):
            Ownership.decode(data[:has_end] + bytes([flag]) + data[has_end + 1 :])
    with pytest.raises(ValueError):
        Ownership.decode(TWO.encode() + b"x")
