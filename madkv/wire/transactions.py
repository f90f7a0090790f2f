"""The encoding of transactions, leases, range deletes and counters: the values of these writes, and their outcomes.

They are writes like any others (`madkv.wire.writes`), so sessions, retries and routing work in the same way as for a
Put.

| kind | key | value | outcome |
|---|---|---|---|
| TRANSACT | a key that it reads or writes | `encode_transaction` | `encode_verdict` |
| GRANT | the key that the lease is for | life in ms | number of the lease |
| RENEW, REVOKE | the same as for GRANT | number of the lease | whether the lease exists |
| DELETE_RANGE | first key of the range | `encode_range_delete` | `encode_deleted` |
| RAISE_TOKEN | any key of the group | token | True |
| ADD | the key of a counter | `encode_addition` | the new value of the key |
| PUT_FOR | a key that expires | `encode_expiring` | whether the key existed |

Numbers have 8 bytes (`encode_number`), big-endian. The integers of counters are text (`decode_integer`). A lease and
the keys that are bound to it belong to one group.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

from madkv.errors import shown
from madkv.limits import RANGE_DELETE_PAIRS_MAX

Pair = tuple[bytes, bytes]
PAIR_READ_BYTES = 64
RANGE_READ_BYTES = 4096
"""The cost of reading a pair, and of finding the first pair of a range. It is given as the number of bytes that could
be read in the same time."""
DIGEST_BYTES = 16
_VALUE, _RANGE = 1, 2  # kinds of checks
_PUT, _DELETE, _STAMPED_PUT = 1, 2, 3  # kinds of changes
_HEAD = struct.Struct(">II")  # numbers of checks and of changes
_CHECK = struct.Struct(f">BHHII{DIGEST_BYTES}s")  # kind, lengths of key and `before`, pairs, bytes, digest
_CHANGE = struct.Struct(">BHIQ")  # kind, lengths of key and value, lease
_PAIR = struct.Struct(">HI")  # lengths of key and value, in the digest of a range
_NUMBER = struct.Struct(">Q")
_COUNT = struct.Struct(">I")
_DONE, _CONFLICT, _NO_LEASE = range(3)
INTEGER_DIGITS_MAX = len(str(-(2**63)))


# --- Checks -----------------------------------------------------------------------------------------------------------


class Check(NamedTuple):
    """What a transaction has read: the value of a key, or all pairs of a range.

    It also contains the sizes. A replica stops reading when they are exceeded, so it never reads much more than the
    transaction did.
    """

    is_range: bool
    key: bytes
    """The key, or the first key of the range."""
    before: bytes
    """The key before which the range ends; empty if it has no end."""
    pairs: int
    """The number of pairs in the range. For a key, 1 if it existed, or else 0."""
    size_bytes: int
    """The size of all keys and values in the range. For a key, the size of its value."""
    digest: bytes

    def holds_for(self, value: bytes | None) -> bool:
        """Return whether a key still has the value that was read."""
        if value is None or not self.pairs:
            return value is None and not self.pairs
        return len(value) == self.size_bytes and _digest(value) == self.digest

    def holds_for_pairs(self, pairs: Iterator[Pair]) -> bool:
        """Return whether these are the pairs that were read. Stop at the first one beyond their number or size."""
        count, size_bytes, digest = _sum(islice(pairs, self.pairs + 1), self.size_bytes)
        return (count, size_bytes, digest) == (self.pairs, self.size_bytes, self.digest)


class Checks(list[Check]):
    """The checks of a transaction, in the order in which replicas make them."""

    def value_check(self, key: bytes, value: bytes | None) -> None:
        """Add the value that was read for a key; None if the key was absent."""
        if value is None:
            self.append(Check(False, key, b"", 0, 0, bytes(DIGEST_BYTES)))
        else:
            self.append(Check(False, key, b"", 1, len(value), _digest(value)))

    def range_check(self, start: bytes, before: bytes | None, pairs: Iterable[Pair]) -> None:
        """Add the pairs that were read with start <= key < before. If `before` is None, the range has no end."""
        # An empty start becomes the first possible key, because the check is routed by its key.
        self.append(Check(True, start or b"\0", before or b"", *_sum(pairs)))

    @property
    def read_bytes(self) -> int:
        """Return the cost of these checks for a replica, in bytes. TRANSACTION_READ_BYTES_MAX limits it."""
        ranges = sum([check.is_range for check in self])
        return sum([check.size_bytes + PAIR_READ_BYTES * check.pairs for check in self]) + RANGE_READ_BYTES * ranges


def _digest(value: bytes) -> bytes:
    return blake2b(value, digest_size=DIGEST_BYTES).digest()


def _sum(pairs: Iterable[Pair], bytes_max: int | None = None) -> tuple[int, int, bytes]:
    """Return the number, size and digest of pairs. Stop at the one that exceeds `bytes_max`."""
    digest = blake2b(digest_size=DIGEST_BYTES)
    count = size_bytes = 0
    for key, value in pairs:
        count += 1
        size_bytes += len(key) + len(value)
        if bytes_max is not None and size_bytes > bytes_max:
            break
        digest.update(_PAIR.pack(len(key), len(value)) + key)
        digest.update(value)
    return count, size_bytes, digest.digest()


# --- Transactions -----------------------------------------------------------------------------------------------------

KEPT = 2**64 - 1
"""Stands for the lease to which a key is bound already, and for its remaining time if it expires by itself.

Groups below format level 4 take this for a lease that has ended, and refuse the transaction.
"""
NONE_TO_KEEP = KEPT - 1
"""Is named in a verdict as the lost lease if a key does not exist, so that it has no lease to keep."""


class Change(NamedTuple):
    """A change of one key by a transaction."""

    key: bytes
    value: bytes | None
    """None deletes the key."""
    lease: int = 0
    """The lease to which the key is bound; 0 for none, or KEPT."""
    is_stamped: bool = False
    """Whether the transaction's token (8 bytes) is stored before the value. This requires a lease."""

    @property
    def attaches(self) -> bool:
        """Return whether this binds the key to another lease."""
        return self.lease not in (0, KEPT)


def encode_transaction(checks: Checks, changes: Sequence[Change]) -> bytes:
    """Encode the value of a TRANSACT. If all checks hold, all changes are made, in this order. Otherwise none is."""
    parts = [_HEAD.pack(len(checks), len(changes))]
    for is_range, key, before, pairs, size_bytes, digest in checks:
        parts.append(_CHECK.pack(_RANGE if is_range else _VALUE, len(key), len(before), pairs, size_bytes, digest))
    for key, value, lease, is_stamped in changes:
        kind = _DELETE if value is None else _STAMPED_PUT if is_stamped else _PUT
        parts.append(_CHANGE.pack(kind, len(key), len(value or b""), lease))
    for check in checks:
        parts += (check.key, check.before)
    for key, value, _, _ in changes:
        parts += (key, value or b"")
    return b"".join(parts)


def decode_transaction(data: bytes) -> tuple[Checks, list[Change]]:
    """Decode a transaction. Return its checks and changes. Raises ValueError for other data."""
    checks, changes = Checks(), list[Change]()
    try:
        check_count, change_count = _HEAD.unpack_from(data)
        changes_at = _HEAD.size + check_count * _CHECK.size
        at = changes_at + change_count * _CHANGE.size
        for kind, key_bytes, before_bytes, pairs, size_bytes, digest in _CHECK.iter_unpack(
            data[_HEAD.size : changes_at]
        ):
            before_at = at + key_bytes
            end = before_at + before_bytes
            if kind not in (_VALUE, _RANGE):
                raise ValueError(f"a check of kind {kind}")
            checks.append(Check(kind == _RANGE, data[at:before_at], data[before_at:end], pairs, size_bytes, digest))
            at = end
        table_end = changes_at + change_count * _CHANGE.size
        for kind, key_bytes, value_bytes, lease in _CHANGE.iter_unpack(data[changes_at:table_end]):
            value_at = at + key_bytes
            end = value_at + value_bytes
            if not (kind == _PUT or (kind == _STAMPED_PUT and lease) or (kind == _DELETE and not value_bytes + lease)):
                raise ValueError(f"a change of kind {kind}, with {value_bytes} bytes and lease {lease}")
            value = None if kind == _DELETE else data[value_at:end]
            changes.append(Change(data[at:value_at], value, lease, kind == _STAMPED_PUT))
            at = end
    except struct.error:
        raise ValueError("a transaction is cut short") from None
    if at != len(data) or len(checks) != check_count or len(changes) != change_count:
        raise ValueError("a transaction has a wrong length")
    return checks, changes


class Verdict(NamedTuple):
    """The outcome of a transaction. It was executed if neither `conflict` nor `lost_lease` is set."""

    token: int = 0
    """If the transaction has bound a key to a lease, a number that is higher than in all earlier ones. Otherwise 0."""
    conflict: bytes | None = None
    """The key, or the start of the range, that has changed since it was read."""
    lost_lease: int = 0
    """The lease to which the transaction would have bound a key, but which has ended."""

    @property
    def is_done(self) -> bool:
        """Return whether the transaction was executed."""
        return self.conflict is None and not self.lost_lease


def encode_verdict(verdict: Verdict) -> bytes:
    """Encode the outcome of a TRANSACT."""
    if verdict.conflict is not None:
        return bytes((_CONFLICT,)) + verdict.conflict
    if verdict.lost_lease:
        return bytes((_NO_LEASE,)) + encode_number(verdict.lost_lease)
    return bytes((_DONE,)) + encode_number(verdict.token)


def decode_verdict(data: bytes) -> Verdict:
    """Decode the outcome of a TRANSACT. Raises ValueError for other data."""
    kind, rest = data[:1], data[1:]
    if kind == bytes((_CONFLICT,)):
        return Verdict(conflict=rest)
    if kind == bytes((_NO_LEASE,)):
        return Verdict(lost_lease=decode_number(rest))
    if kind == bytes((_DONE,)):
        return Verdict(decode_number(rest))
    raise ValueError("the outcome of a transaction is malformed")


# --- Leases and tokens ------------------------------------------------------------------------------------------------


def encode_number(number: int) -> bytes:
    """Encode the life of a lease, its number, or a token."""
    return _NUMBER.pack(number)


def decode_number(data: bytes) -> int:
    """Decode what `encode_number` returned. Raises ValueError for other data."""
    if len(data) != _NUMBER.size:
        raise ValueError(f"a number of {len(data)} bytes")
    return int(_NUMBER.unpack(data)[0])


def decode_integer(data: bytes) -> int:
    """Return the integer in a counter. Raises ValueError unless it is written like `-5`, and fits into 64 bits."""
    if len(data) <= INTEGER_DIGITS_MAX:
        try:
            number = int(data)
        except ValueError:
            pass
        else:
            if b"%d" % number == data and -(2**63) <= number < 2**63:
                return number
    raise ValueError(f"{shown(data)!r} is not an integer from -2**63 to 2**63-1")


def encode_addition(number: int, life_ms: int = 0) -> bytes:
    """Encode the value of an ADD. If it creates the key, the key lives for `life_ms`, or for ever if that is 0."""
    return b"%d %d" % (number, life_ms) if life_ms else b"%d" % number


def decode_addition(data: bytes) -> tuple[int, int]:
    """Return the integer to add, and the life of a new key. Raises ValueError for other data."""
    number, _, life = data.partition(b" ")
    return decode_integer(number), decode_integer(life or b"0")


def encode_expiring(value: bytes, life_ms: int) -> bytes:
    """Encode the value of a PUT_FOR."""
    return encode_number(life_ms) + value


def decode_expiring(data: bytes) -> tuple[int, bytes]:
    """Return the life of the key in ms, and its value. Raises ValueError for other data."""
    return decode_number(data[: _NUMBER.size]), data[_NUMBER.size :]


def token_at(seconds: float) -> int:
    """Return the first token for a store that starts empty at this time, in seconds since 1970.

    The store does not know the tokens of its earlier starts or of an earlier cluster. This one is higher than all of
    them, since no store gives a million tokens per second.
    """
    return int(seconds * 1_000_000)


# --- Range deletes ----------------------------------------------------------------------------------------------------


def encode_range_delete(before: bytes | None, limit: int = RANGE_DELETE_PAIRS_MAX) -> bytes:
    """Encode the value of a DELETE_RANGE. It deletes up to `limit` pairs before the key `before` (None: no end)."""
    return _COUNT.pack(limit) + (before or b"")


def decode_range_delete(data: bytes) -> tuple[int, bytes | None]:
    """Return the limit, and the key before which the range ends. Raises ValueError for other data."""
    if len(data) < _COUNT.size:
        raise ValueError("a count is cut short")
    return int(_COUNT.unpack_from(data)[0]), data[_COUNT.size :] or None


def encode_deleted(count: int, rest: bytes | None) -> bytes:
    """Encode the outcome of a DELETE_RANGE: the number of deleted pairs, and the key from which to continue.

    This key is None if the range is finished. Another group may own it.
    """
    return _COUNT.pack(count) + (rest or b"")


decode_deleted = decode_range_delete
"""Decode what `encode_deleted` returned."""
