"""This version's stored and wire formats are byte-identical to those of the version that completed their level."""

import json
from pathlib import Path

import pytest

from tests.released.formats import FORMATS


@pytest.mark.parametrize("level", FORMATS)
def test_encodings_are_unchanged(level: int) -> None:
    assert FORMATS[level]() == json.loads((Path(__file__).parent / f"level{level}.json").read_text())
