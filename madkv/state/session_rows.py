"""The encoding of sessions as table rows, for flushes, snapshots and replica start-up.

A session has the row `s`, index -> client id, floor, time of the last write, whether it has had a write, owner. Each
record has the row `r`, index, sequence number -> outcome and key. Four more rows hold the group time, the group's
ranges, its rights table and its format level (`madkv.levels`).
"""

import struct

from madkv.errors import InvalidArgument, OutOfSpace, Rejected
from madkv.limits import CLIENT_ID_BYTES
from madkv.state.operations import Outcome
from madkv.state.owners import checked_owner

TIME_KEY = b"t"
OWNERSHIP_KEY = b"o"
RIGHTS_KEY = b"a"
_SPLIT = struct.Struct(">QQ")
SPLIT_KEY = b"j"
_SESSION_KEY = struct.Struct(">cQ")
_RECORD_KEY = struct.Struct(">cQQ")
_SESSION = struct.Struct(f">{CLIENT_ID_BYTES}sQQ?")
_RECORD = struct.Struct(">BH")  # outcome kind, key length
_TIME = struct.Struct(">Q")
_FALSE, _TRUE, _NONE, _BYTES, _INVALID, _REJECTED, _OUT_OF_SPACE = range(7)
_ERRORS = InvalidArgument, Rejected, OutOfSpace  # since format level 5


def session_key(index: int) -> bytes:
    """Return the key of a session's row."""
    return _SESSION_KEY.pack(b"s", index)


def record_key(index: int, sequence: int) -> bytes:
    """Return the key of a record's row."""
    return _RECORD_KEY.pack(b"r", index, sequence)


def split_key(key: bytes) -> tuple[int, int | None]:
    """Return the session index and sequence number in a row key. The latter is None for a session's own row.

    Raises ValueError.
    """
    if key[:1] == b"s" and len(key) == _SESSION_KEY.size:
        return int(_SESSION_KEY.unpack(key)[1]), None
    if key[:1] == b"r" and len(key) == _RECORD_KEY.size:
        _, index, sequence = _RECORD_KEY.unpack(key)
        return int(index), int(sequence)
    raise ValueError(f"a session row has the invalid key {key!r}")


def encode_session(client_id: bytes, floor: int, last_write_ms: int, is_used: bool, owner: bytes = b"") -> bytes:
    """Encode a session's row. `is_used` is true if the session has ever written."""
    return _SESSION.pack(client_id, floor, last_write_ms, is_used) + owner


def decode_session(row: bytes) -> tuple[bytes, int, int, bool]:
    """Return the client id, the floor, the time of the last write, and whether the session has ever written. Raises
    ValueError.
    """
    if len(row) < _SESSION.size or row[_SESSION.size - 1] > 1:
        raise ValueError("a session's row is invalid")
    decode_session_owner(row)
    client_id, floor, last_write_ms, is_used = _SESSION.unpack_from(row)
    return client_id, floor, last_write_ms, is_used


def decode_session_owner(row: bytes) -> bytes:
    """Return the owner in a session's row, which may be empty. Raises ValueError."""
    return checked_owner(row[_SESSION.size :])


def encode_record(key: bytes, outcome: Outcome) -> bytes:
    """Encode a record's row. Transient errors are never recorded, nor is the index of a session."""
    if isinstance(outcome, _ERRORS):
        kind = _INVALID + max(at for at, error in enumerate(_ERRORS) if isinstance(outcome, error))
        return _RECORD.pack(kind, len(key)) + key + str(outcome).encode()
    if isinstance(outcome, bytes):
        return _RECORD.pack(_BYTES, len(key)) + key + outcome
    assert outcome is None or isinstance(outcome, bool)
    kind = _NONE if outcome is None else _TRUE if outcome else _FALSE
    return _RECORD.pack(kind, len(key)) + key


def decode_record(row: bytes) -> tuple[bytes, Outcome]:
    """Return the key and the outcome. Raises ValueError."""
    if len(row) < _RECORD.size:
        raise ValueError("a record's row is truncated")
    kind, key_length = _RECORD.unpack_from(row)
    key, rest = row[_RECORD.size : _RECORD.size + key_length], row[_RECORD.size + key_length :]
    if len(key) != key_length or kind > _OUT_OF_SPACE or (rest and kind < _BYTES):
        raise ValueError("a record's row is invalid")
    if kind > _BYTES:
        return key, _ERRORS[kind - _INVALID](rest.decode())
    outcomes: tuple[Outcome, ...] = (False, True, None, rest)
    return key, outcomes[kind]


def encode_time(time_ms: int) -> bytes:
    """Encode the group time row."""
    return _TIME.pack(time_ms)


def decode_time(row: bytes) -> int:
    """Decode the output of `encode_time`. Raises ValueError."""
    if len(row) != _TIME.size:
        raise ValueError("the group time row has an invalid length")
    return int(_TIME.unpack(row)[0])


def encode_split(copy: int, next_batch: int) -> bytes:
    """Encode the row of a group that has taken part in a split. Without a numbered copy, it has the level 6 format."""
    return b"\1" + (_SPLIT.pack(copy, next_batch) if copy else b"")


def decode_split(row: bytes) -> tuple[int, int]:
    """Return the id of the copy, and the number of its next batch. Both are 0 if there is no numbered copy."""
    copy, next_batch = _SPLIT.unpack(row[1:]) if len(row) == 1 + _SPLIT.size else (0, 0)
    return copy, next_batch
