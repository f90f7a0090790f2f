"""Format levels: what the log, tables and messages of a group may contain, and the limits that decide outcomes.

Each group has a level in its replicated state. Level 1 is what commit e9d9a0f writes and reads. In a group of level 1,
a newer version does exactly the same. So a group can mix versions, and each node can go back to the older one. When all
members know the next level, one log entry raises the group to it (`operations.RaiseLevel`). A level never decreases.

To add a level, increase LATEST, add its session limits, and list its new operations in `operations.SINCE`.

This module also decodes the entry that raises a level, and the table row that stores it: storage and peers read them,
too.
"""

import struct

import attrs

from madkv.limits import (
    ATTEMPT_SECONDS_MAX,
    BOX_OVERHEAD_BYTES,
    IDLE_SECONDS_MAX,
    KIB,
    MIB,
    PAGE_BYTES_MAX,
    SESSION_CALLS_MAX,
    UNSENT_BYTES_MAX,
    VALUE_BYTES_MAX,
)

LATEST = 4
"""The highest level that this version of MadKV knows."""


@attrs.frozen
class SessionLimits:
    """Limits of a group's sessions. They decide outcomes, so all replicas must apply the same ones at each entry.

    The defaults are those of level 1 and never change. A newer level only sets what differs.
    """

    sessions_max: int = 100_000
    """The number of sessions. At the limit, a new session replaces one that never made a write and is older than
    `first_write_ms`, or else one that has been idle for `unused_ms`. If there is neither, the answer is Busy."""
    calls_max: int = 1024
    """The range of a session's sequence numbers, from its floor on."""
    record_bytes_max: int = 256 * MIB
    """Recorded answers of all sessions together. Beyond this, sessions that have been idle for `unused_ms` are closed,
    the largest first. If there are none, only sessions with few recorded bytes can continue. Beyond twice this size,
    the largest sessions are closed, idle or not."""
    own_record_bytes_max: int = 8 * MIB
    own_record_bytes_min: int = 64 * KIB
    """Recorded answers of one session: usually at most `own_record_bytes_max`, but only `own_record_bytes_min` while
    all sessions together exceed `record_bytes_max`. Beyond this, only the session's oldest call is executed. Others are
    answered Busy."""
    rows_expired_max: int = 1000
    """Sessions and records that expire with one entry, plus those whose last write was in the same millisecond as the
    last of these. When a machine wakes up, all sessions may have expired. Calls must not wait until all are removed."""
    life_ms: int = 3_600_000
    """How long a session lives after its last write, by the times in log entries."""
    unused_ms: int = 60_000
    """How long a session lives that never made a write. While there are too many sessions or recorded answers, this
    applies to all sessions. A client that is disconnected for that long at such a time may not learn the outcome of its
    last call."""
    first_write_ms: int = 1000
    """How long a session without a write lives while there are too many. Its client is about to make one. If waiting
    clients could close each other's new sessions at once, possibly none of them could ever write."""

    def __attrs_post_init__(self) -> None:
        assert self.own_record_bytes_min <= self.own_record_bytes_max
        assert self.first_write_ms <= self.unused_ms <= self.life_ms


SESSION_LIMITS = dict.fromkeys(range(1, LATEST + 1), SessionLimits())
"""By level."""


@attrs.frozen
class LeaseLimits:
    """Limits of a group's leases and range deletes, which exist since level 3. They decide outcomes, too."""

    leases_max: int = 100_000
    bound_keys_max: int = 100_000
    """Leases, and keys that are bound to them. Beyond either limit, the answer is Busy. Since level 4, this does not
    concern a transaction that only changes keys which are bound already."""
    expiring_keys_max: int = 200_000
    """Keys that expire by themselves, since level 4. Beyond this, the answer is Busy."""
    pairs_deleted_max: int = 1000
    bytes_deleted_max: int = 16 * MIB
    """What one entry deletes for range deletes and ended leases: the number of pairs and leases, and the bytes of the
    values. The last pair may exceed the bytes. Later entries delete the rest."""
    bytes_read_max: int = 16 * MIB
    """What the transactions of one entry read again for their checks. The last one may exceed this. Further ones are
    answered Busy."""


LEASE_LIMITS = LeaseLimits()


@attrs.frozen
class PrepareLimits:
    """Limits of a group's parts of transactions across groups, which exist since level 4. Beyond them, the answer to a
    PREPARE is Busy."""

    transactions_max: int = 1000
    ranges_max: int = 1000
    """Ranges that all parts have read."""
    bytes_max: int = 64 * MIB
    """All parts together. The last one may exceed this."""


PREPARE_LIMITS = PrepareLimits()

assert set(SESSION_LIMITS) == set(range(1, LATEST + 1))
for _limits in SESSION_LIMITS.values():
    assert _limits.calls_max >= SESSION_CALLS_MAX, "clients may have this many calls in flight"
    assert 1000 * ATTEMPT_SECONDS_MAX < _limits.unused_ms < _limits.life_ms
    assert _limits.life_ms <= 1000 * IDLE_SECONDS_MAX, "an idle connection outlives its session"
    assert _limits.own_record_bytes_max + VALUE_BYTES_MAX + PAGE_BYTES_MAX + BOX_OVERHEAD_BYTES <= UNSENT_BYTES_MAX, (
        "the answers of one session and one page fit"
    )

# --- Formats ----------------------------------------------------------------------------------------------------------

ENTRY_VERSION, RAISE_KIND = 1, 23
"""The first bytes of the payload that raises the level. `state/operations.py` describes them for all operations."""
LEVEL_KEY = b"l"
"""The key of the row that stores the level, in the table of sessions. Level 1 has no row."""
_ENTRY = struct.Struct(">BBQH")  # version, kind, time, level
_ROW = struct.Struct(">H")


def decode_raise(payload: bytes) -> int:
    """Return the level to which an entry raises its group. Raises ValueError if this version does not know it."""
    if len(payload) != _ENTRY.size or payload[:2] != bytes((ENTRY_VERSION, RAISE_KIND)):
        raise ValueError("a malformed entry instead of one that raises the format level")
    level = int(_ENTRY.unpack(payload)[3])
    if not 1 < level <= LATEST:
        raise ValueError(f"format level {level}; this version of MadKV knows levels up to {LATEST}")
    return level


def encode_level(level: int) -> bytes:
    """Encode the row for a level above 1."""
    return _ROW.pack(level)


def decode_level(row: bytes | None) -> int:
    """Return the level that a row stores; None stands for a missing row. Raises ValueError if the level is unknown."""
    if row is None:
        return 1
    if len(row) != _ROW.size or not 1 < (level := int(_ROW.unpack(row)[0])) <= LATEST:
        raise ValueError("the row of the format level is malformed, or this version does not know the level")
    return level
