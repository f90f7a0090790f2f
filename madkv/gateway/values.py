"""How a Redis value is stored as the value of one pair. No I/O.

A string is stored as it is, so native clients can use it. A container is MARKER, its type and a newline, and then its
items, each after its length in four bytes, big-endian. A string that starts with MARKER is stored as a container of the
type `string`, with one item. This format is part of users' data, and must not change.
"""

import math

from madkv.gateway.resp import Error, flattened

MARKER = b"\xffmadkv:"
WRONG_TYPE = "WRONGTYPE Operation against a key holding the wrong kind of value"
MALFORMED = "MALFORMED the stored value is malformed: it starts like a container, but is not one"


class Hash(dict[bytes, bytes]):
    """Its items are each field and its value, oldest first."""

    TYPE = b"hash"

    @classmethod
    def from_items(cls, items: list[bytes]) -> "Hash":
        return cls(zip(items[::2], items[1::2], strict=True))

    def to_items(self) -> list[bytes]:
        return flattened(self.items())


class Set(dict[bytes, None]):
    """Its items are the members, in any order."""

    TYPE = b"set"

    @classmethod
    def from_items(cls, items: list[bytes]) -> "Set":
        return cls(dict.fromkeys(items))

    def to_items(self) -> list[bytes]:
        return list(self)


class SortedSet(dict[bytes, float]):
    """Its items are each member and its score in decimal text, by rank."""

    TYPE = b"zset"

    @classmethod
    def from_items(cls, items: list[bytes]) -> "SortedSet":
        scores = list(map(float, items[1::2]))
        if any(map(math.isnan, scores)):
            raise ValueError("a score is not a number")
        return cls(zip(items[::2], scores, strict=True))

    def to_items(self) -> list[bytes]:
        return [each for score, member in self.ranked() for each in (member, b"%r" % score)]

    def ranked(self) -> list[tuple[float, bytes]]:
        """Return the scores and members in ascending order."""
        return sorted(zip(self.values(), self, strict=True))


class List(list[bytes]):
    """Its items are the elements, from left to right."""

    TYPE = b"list"

    @classmethod
    def from_items(cls, items: list[bytes]) -> "List":
        return cls(items)

    def to_items(self) -> list[bytes]:
        return self


Container = Hash | Set | SortedSet | List
Value = bytes | Container
"""A stored value, or a container that has been decoded."""
_TYPES = b"string", Hash.TYPE, Set.TYPE, SortedSet.TYPE, List.TYPE


def type_of(value: Value) -> bytes:
    """Return a value's type, as TYPE names it. Raises Error if the value is malformed."""
    if not isinstance(value, bytes):
        return value.TYPE
    if not value.startswith(MARKER):
        return b"string"
    for name in _TYPES:
        if value.startswith(name + b"\n", len(MARKER)):
            return name
    raise Error(MALFORMED)


def encode_string(string: bytes) -> bytes:
    """Return the stored value for a string."""
    return _encode(b"string", [string]) if string.startswith(MARKER) else string


def decode_string(value: Value | None) -> bytes | None:
    """Return the string in a value, or None for a missing key. Raises Error."""
    if value is None or (isinstance(value, bytes) and not value.startswith(MARKER)):
        return value
    if not isinstance(value, bytes) or type_of(value) != b"string":
        raise Error(WRONG_TYPE)
    if len(items := _items(value)) != 1:
        raise Error(MALFORMED)
    return items[0]


def encode_value(value: Value) -> bytes:
    """Return the bytes to store."""
    return value if isinstance(value, bytes) else _encode(value.TYPE, value.to_items())


def decode_container(stored: bytes, kind: type[Container]) -> Container:
    """Decode a stored container of this kind. Raises Error."""
    try:
        return kind.from_items(_items(stored))
    except ValueError:
        raise Error(MALFORMED) from None


def _encode(name: bytes, items: list[bytes]) -> bytes:
    return b"".join([MARKER, name, b"\n", *[len(item).to_bytes(4) + item for item in items]])


def _items(stored: bytes) -> list[bytes]:
    items, at, size = [], stored.index(b"\n") + 1, len(stored)
    while at < size:
        start = at + 4
        at = start + int.from_bytes(stored[at:start])
        items.append(stored[start:at])
    if at != size or not items:
        raise Error(MALFORMED)
    return items
