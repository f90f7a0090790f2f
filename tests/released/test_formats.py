"""This version's stored and wire formats are byte-identical to those of the version that completed their level."""

import json
from pathlib import Path

import attrs
import pytest

from madkv.levels import FLOOR, is_mark
from madkv.raft.messages import SnapshotChunk
from madkv.state import operations
from madkv.wire import peer
from tests.released.formats import FORMATS, MARK, SINGLE_WRITES, message_of

ONLY_READ = {1: ("entry 0", "entry 1", "entry 2", "message SnapshotPiece")}
"""The samples that this version does not write any more, by level."""


def recorded(level: int) -> dict[str, str]:
    return dict(json.loads((Path(__file__).parent / f"level{level}.json").read_text()))


@pytest.mark.parametrize("level", FORMATS)
def test_encodings_are_unchanged(level: int) -> None:
    written = {name: data for name, data in recorded(level).items() if name not in ONLY_READ.get(level, ())}
    assert FORMATS[level]() == written


def test_the_checksum_of_a_mark_is_unchanged() -> None:
    assert is_mark(MARK)


def test_single_writes_and_snapshot_chunks_of_level_1_are_decoded() -> None:
    *entries, chunk = (bytes.fromhex(recorded(1)[name]) for name in ONLY_READ[1])
    assert [operations.decode(entry) for entry in entries] == [(1234, each) for each in SINGLE_WRITES]
    assert peer.decode(chunk) == attrs.evolve(message_of(SnapshotChunk), level=FLOOR, size_bytes=0)
