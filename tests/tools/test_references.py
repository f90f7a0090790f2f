"""The generated documentation is current and complete."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import madkv
from madkv.cli import main
from tests.needs import need
from tests.processes import ROOT
from tools.docs import api, commands
from tools.docs.__main__ import PAGES
from tools.docs.clients import VARIANTS


@pytest.mark.parametrize("columns", ["20", "300"])
@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_the_page_is_current_at_any_terminal_width(path: Path, columns: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", columns)
    is_current = path.read_text(encoding="utf-8") == PAGES[path]()
    assert is_current, "run ./justw docs::references"


def test_every_public_name_has_an_entry() -> None:
    entries = re.findall(r"^(?:`[\w`, ]+`$|### \w+$|\| `\w+`|[A-Z]\w+\()", api.page(), re.M)
    assert set(madkv.__all__) <= set(re.findall(r"\w+", " ".join(entries)))


def test_every_member_has_a_description() -> None:
    assert re.findall(r"^### (\S+)\n\n(?:```py\n[^`]*```\n\n)?#", api.page(), re.M) == []


@pytest.mark.gate
def test_every_option_in_the_help_is_described(capsys: pytest.CaptureFixture[str]) -> None:
    page = commands.page()
    sections = re.findall(r"^#+ madkv (.+)\n((?:(?!#).*\n)*)", page, re.M)
    assert {"start", "put", "cluster up", "access"} <= dict(sections).keys()
    for name, section in sections:
        with pytest.raises(SystemExit):
            main([*name.split(), "--help"])
        help_text = re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out)
        options = set(re.findall(r"^  (?:-\w, )?(--[\w-]+)", help_text, re.M))
        assert options - set(re.findall(r"(?:\| |, |\[)`(--[\w-]+)", section)) == {"--help"}, name
    assert "|  |" not in page, "an argument has no help text"
    assert "| `None` |" not in page, "an argument has no name"


@pytest.mark.slow
def test_the_picture_is_reproducible(tmp_path: Path) -> None:
    """It is not compared with docs/lab.png, because the pixels depend on the version of Chromium and the fonts."""
    need("chromium")
    first, second = tmp_path / "first.png", tmp_path / "second.png"
    for path in (first, second):
        subprocess.run([sys.executable, "-m", "tools.docs.picture", path], cwd=ROOT, check=True)
    assert first.read_bytes() == second.read_bytes()
    assert 20_000 < first.stat().st_size < 100_000


@pytest.mark.gate
@pytest.mark.parametrize("path", VARIANTS, ids=lambda path: path.parent.name)
def test_the_generated_methods_are_current(path: Path) -> None:
    is_current = path.read_text(encoding="utf-8") == VARIANTS[path].module(path)
    assert is_current, "run ./justw docs::clients"
