"""Key ranges, and the set of ranges that a group owns. No I/O."""

import struct
from bisect import bisect_right

import attrs

RESTORING_PREFIX = b"\0madkv.restore"
"""The prefix of the marker key that `madkv restore` writes first and deletes last.

The presence of such a key means that a restore is incomplete.
"""
_HEAD = struct.Struct(">QH")  # epoch, number of ranges
_RANGE = struct.Struct(">HBH")  # length of the start, whether there is an end, its length


def key_after(key: bytes) -> bytes:
    """Return the lowest possible key that is greater than `key`."""
    return key + b"\0"


@attrs.frozen(order=True)
class KeyRange:
    """The half-open range from `start` to `end`. An `end` of None means that the range is unbounded."""

    start: bytes = b""
    end: bytes | None = None

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)


@attrs.frozen
class Ownership:
    """The sorted, disjoint ranges that a group owns in one epoch of the partition map."""

    epoch: int
    ranges: tuple[KeyRange, ...]
    _starts: tuple[bytes, ...] = attrs.field(init=False, eq=False, repr=False)
    has_all_keys: bool = attrs.field(init=False, eq=False, repr=False)

    def __attrs_post_init__(self) -> None:
        object.__setattr__(self, "_starts", tuple(each.start for each in self.ranges))
        object.__setattr__(self, "has_all_keys", self.ranges == (KeyRange(),))
        if any(each.end is not None and each.end <= each.start for each in self.ranges):
            raise ValueError("a range of keys is empty")
        for lower, upper in zip(self.ranges, self.ranges[1:], strict=False):
            if lower.end is None or lower.end > upper.start:
                raise ValueError(f"ranges overlap or are not in order: {lower}, {upper}")

    def range_of(self, key: bytes) -> KeyRange | None:
        """Return the range that contains `key`; None if the group does not own it."""
        at = bisect_right(self._starts, key) - 1
        if at < 0:
            return None
        found = self.ranges[at]
        return found if found.end is None or key < found.end else None

    def contiguous_range_of(self, key: bytes) -> KeyRange | None:
        """Like `range_of`, but merged with the adjacent ranges that follow it."""
        at = bisect_right(self._starts, key) - 1
        if at < 0 or key not in self.ranges[at]:
            return None
        last = at
        while last + 1 < len(self.ranges) and self.ranges[last].end == self.ranges[last + 1].start:
            last += 1
        return KeyRange(self.ranges[at].start, self.ranges[last].end)

    @property
    def end(self) -> bytes | None:
        """Return the end of the last range; None if it has none. A split leaves pairs behind only from this key on."""
        return self.ranges[-1].end if self.ranges else b""

    def before(self, key: bytes) -> "Ownership":
        """Return the part before `key`, in the same epoch."""
        kept = [KeyRange(each.start, min(each.end or key, key)) for each in self.ranges if each.start < key]
        return Ownership(self.epoch, tuple(kept))

    def clamped(self, before: bytes | None) -> bytes | None:
        """Return the upper bound `before`, or `end` if that is lower. None is unbounded."""
        return min((each for each in (before, self.end) if each is not None), default=None)

    def encode(self) -> bytes:
        """Encode the epoch, the number of ranges, and the bounds of each range."""
        parts = [_HEAD.pack(self.epoch, len(self.ranges))]
        for each in self.ranges:
            end = each.end or b""
            parts += (_RANGE.pack(len(each.start), each.end is not None, len(end)), each.start, end)
        return b"".join(parts)

    @classmethod
    def decode(cls, data: bytes) -> "Ownership":
        """Decode the output of `encode`. Raises ValueError if the data is malformed."""
        try:
            epoch, count = _HEAD.unpack_from(data)
            ranges, at = [], _HEAD.size
            for _ in range(count):
                start_bytes, has_end, end_bytes = _RANGE.unpack_from(data, at)
                at += _RANGE.size
                if has_end > 1 or (end_bytes and not has_end):
                    raise ValueError("a range of keys is malformed")
                start, end = data[at : at + start_bytes], data[at + start_bytes : at + start_bytes + end_bytes]
                at += start_bytes + end_bytes
                ranges.append(KeyRange(start, end if has_end else None))
        except struct.error:
            raise ValueError("the ranges of a group are truncated") from None
        if at != len(data):
            raise ValueError("the ranges of a group have a wrong length")
        return cls(epoch, tuple(ranges))


EVERYTHING = Ownership(0, (KeyRange(),))
"""The ownership of a single server."""
NOTHING = Ownership(0, ())
"""The initial ownership of a group in a cluster, until a log entry assigns it ranges."""
