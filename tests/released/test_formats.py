"""At format level 1, this version's stored and wire formats are byte-identical to the first release's."""

import json
from pathlib import Path

from tests.released.formats import formats

LEVEL_1 = json.loads((Path(__file__).parent / "level1.json").read_text())


def test_level_1_encodings_are_unchanged() -> None:
    assert formats() == LEVEL_1
