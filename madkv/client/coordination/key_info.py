"""What the store knows about a key, apart from its value. No I/O; shared by all clients."""

from typing import NamedTuple

from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.ttls import LEASED, NO_TTL, take_time_left


class KeyInfo(NamedTuple):
    """The result of `key_info`: whether a key exists, and what limits its lifetime."""

    exists: bool
    """Whether the key exists."""
    seconds_left: float | None = None
    """The remaining seconds of the key's TTL, at least 0.001; None if the key does not exist or has no TTL."""
    deadline: int | None = None
    """When the key expires, in milliseconds on its partition's clock, which is not Unix time; None without a TTL.

    Unlike `seconds_left`, it does not change as time passes, so comparing two reads shows whether the TTL was changed.
    It is also None for a TTL that the current transaction has set, since that TTL starts only at the commit.
    """
    is_leased: bool = False
    """Whether the key is attached to a lease, as a lock is. Such a key has no TTL."""


def take_key_info(answer: Box) -> KeyInfo:
    """Decode the response to TimeLeft. Raises ProtocolError."""
    seconds, deadline = take_time_left(answer)
    exists = codec.take_found(answer)
    return KeyInfo(exists, seconds, None if seconds is None else deadline, deadline == LEASED)


def encoded_deadline(info: KeyInfo) -> int:
    """Return a key's deadline in the form that `ReadSet.deadline_check` takes."""
    return LEASED if info.is_leased else info.deadline or NO_TTL
