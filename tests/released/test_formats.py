"""This version's stored and wire formats are byte-identical to those of the version that completed their level."""

import json
from pathlib import Path

import pytest

from madkv.levels import is_mark
from madkv.state import operations
from tests.released.formats import FORMATS, MARK, SINGLE_WRITES

OBSOLETE = {1: ("entry 0", "entry 1", "entry 2", "message SnapshotPiece")}
"""The samples that this version does not write any more, by level."""


def recorded(level: int) -> dict[str, str]:
    return dict(json.loads((Path(__file__).parent / f"level{level}.json").read_text()))


@pytest.mark.parametrize("level", FORMATS)
def test_encodings_are_unchanged(level: int) -> None:
    written = {name: data for name, data in recorded(level).items() if name not in OBSOLETE.get(level, ())}
    assert FORMATS[level]() == written


def test_the_checksum_of_a_mark_is_unchanged() -> None:
    assert is_mark(MARK)


def test_single_writes_of_level_1_are_decoded() -> None:
    entries = [bytes.fromhex(recorded(1)[name]) for name in OBSOLETE[1] if name.startswith("entry")]
    assert [operations.decode(entry) for entry in entries] == [(1234, each) for each in SINGLE_WRITES]
