"""The text in the file DAMAGED is a stored format: what 0.5.0 has written keeps its meaning."""

import pytest

from madkv.replica.damage import Finding, Kind
from madkv.storage.directory.directory import read_damage


@pytest.mark.parametrize(
    ("stored", "kind"),
    [
        ("`madkv compare` has found that the pairs differ from those of a majority\n", Kind.OUTVOTED),
        ("the scrub has found damage: in the key 'secret'\n", Kind.SCRUB),
        ("the check after a crash has found damage in s0.1: the key 'secret'\n", Kind.CHECK),
        ("it has lost entries that it had acknowledged, so it neither votes nor serves\n", Kind.FORGOTTEN),
        ("the checksum of the key 'secret' is wrong\n", Kind.READ),
        ("", Kind.MARKED),
    ],
)
def test_a_stored_text_keeps_its_kind(tmp_path, stored, kind):
    (tmp_path / "DAMAGED").write_text(stored)
    finding = Finding.parse(read_damage(tmp_path))
    assert finding.kind is kind
    assert "secret" not in finding.summary
