"""Replicas of older versions among others, and an operator who raises the group's format level.

A replica of an older version runs today's code, and `Machine.known_level` says what that version knows. It refuses
messages and directories of newer levels. The checks here fail if anything else reaches it that it does not know, since
the real version would end.
"""

from collections.abc import Iterable

from madkv.levels import LATEST, LEVEL_KEY, decode_raise
from madkv.raft.messages import Append, EntryKind, Message, SnapshotChunk
from madkv.state.leases import is_row
from madkv.state.operations import WriteBatch, decode
from madkv.state.prepared import PreparedTransactions
from madkv.storage.snapshot import SESSIONS, records_of
from madkv.wire.writes import level_of
from tools.sim.fake_storage import FakeDisk

KINDS_KNOWN = {1: {1, 2, 3, *range(16, 23)}, 2: {1, 2, 3, *range(16, 23), 24, 25}}
KINDS_KNOWN[3] = KINDS_KNOWN[2] | {26}
"""The operations of each level, by the second byte of an entry."""


def is_readable(message: Message, known_level: int) -> bool:
    """Return whether a version can read a message. Otherwise it closes the connection."""
    if isinstance(message, SnapshotChunk) and message.level <= known_level < LATEST:
        _check_rows([key for table, key, _ in records_of(message.data) if table == SESSIONS], known_level)
    if isinstance(message, Append):
        return all(
            entry.kind is not EntryKind.LEVEL or decode_raise(entry.payload) <= known_level for entry in message.entries
        )
    return not isinstance(message, SnapshotChunk) or message.level <= known_level


def check_disk(disk_image: FakeDisk, known_level: int) -> None:
    """Check that a directory whose layout an older version knows has nothing else that it does not know."""
    levels = [decode_raise(entry.payload) for entry in disk_image.log if entry.kind is EntryKind.LEVEL]
    assert max(levels, default=1) <= known_level, "an older version finds an entry that raises the level too far"
    payloads = [entry.payload for entry in disk_image.log if entry.kind is EntryKind.OPERATION]
    unknown = {payload[1] for payload in payloads} - KINDS_KNOWN[known_level]
    assert not unknown, f"an older version finds operations of the kinds {unknown}"
    for operation in [decode(payload)[1] for payload in payloads]:
        for writes in operation if isinstance(operation, WriteBatch) else ():
            assert level_of(max(writes.writes)[0]) <= known_level, "an older version finds a newer kind of write"
    _check_rows(disk_image.tables[SESSIONS], known_level)


def _check_rows(keys: Iterable[bytes], known_level: int) -> None:
    since = {LEVEL_KEY: 2}
    newer = [
        key
        for key in keys
        if since.get(key, 3 if is_row(key) else 4 if PreparedTransactions.is_row(key) else 1) > known_level
    ]
    assert not newer, f"an older version finds the newer rows {newer}"
