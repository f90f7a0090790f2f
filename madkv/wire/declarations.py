"""The AMP argument types of `madkv.wire.commands`, and the parser of its declarations."""

from typing import Any

from twisted.protocols import amp

from madkv import errors
from madkv.wire.boxes import join_blob, split_blob
from madkv.wire.changes import decode_changes, encode_changes
from madkv.wire.codec import decode_pairs, encode_pairs


def _bytes(value: bytes) -> bytes:
    assert isinstance(value, bytes)
    return value


class Blob(amp.Argument):
    """Bytes of any length. If they exceed AMP's limit of 65,535 bytes, they are split over several fields."""

    def fromBox(self, name: bytes, strings: dict[bytes, bytes], objects: dict[str, Any], proto: Any) -> None:
        """Join the fields, and set the argument to the decoded value."""
        value = join_blob(strings, name)
        if value is None and not self.optional:
            raise KeyError(name)
        objects[name.decode()] = None if value is None else self.fromBytes(value)

    def toBox(self, name: bytes, strings: dict[bytes, bytes], objects: dict[str, Any], proto: Any) -> None:
        """Encode the value, and split it over several fields if necessary."""
        value = objects.get(name.decode())
        if value is None and not self.optional:
            raise KeyError(name)
        if value is not None:
            strings.update(split_blob(name, self.toBytes(value)))

    fromBytes: Any = staticmethod(_bytes)
    toBytes: Any = staticmethod(_bytes)
    """Decode and encode the value."""


class Pairs(Blob):
    """A list of (key, value) in key order."""

    fromBytes = staticmethod(decode_pairs)
    toBytes = staticmethod(encode_pairs)


class Changes(Blob):
    """A list of (index of a log entry, [(key, new value or None if it was deleted), ...])."""

    fromBytes = staticmethod(decode_changes)
    toBytes = staticmethod(encode_changes)


_Arguments = list[tuple[bytes, amp.Argument]]
_Errors = dict[type[Exception], bytes]

_TYPES = {kind.__name__: kind for kind in (amp.String, amp.Integer, amp.Boolean, Blob, Pairs, Changes)}
_REFUSALS: tuple[type[errors.MadKVError], ...] = (
    errors.InvalidArgument,
    errors.Busy,
    errors.NotLeader,
    errors.WrongPartition,
    errors.Interrupted,
    errors.InternalError,
)


def declare(declared: str, *refusals: type[errors.MadKVError]) -> tuple[_Arguments, _Arguments, _Errors]:
    """Return a command's arguments, response and errors: `refusals`, plus the errors common to all commands."""
    arguments, response = map(fields_of, declared.split("->"))
    return arguments, response, {error: error.code for error in (*_REFUSALS, *refusals)}


def fields_of(declared: str) -> _Arguments:
    """Parse field declarations of the form `name: Type`, or `name` for a String. A `?` marks an optional field."""
    found: _Arguments = []
    for each in filter(None, map(str.strip, declared.split(","))):
        name, _, kind = each.removesuffix("?").partition(": ")
        found.append((name.encode(), _TYPES[kind or "String"](optional=each.endswith("?"))))
    return found
