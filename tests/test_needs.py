"""A missing program skips a test on a developer's machine and fails it on CI."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import needs
from tests.conftest import pytest_report_header
from tests.needs import need


@pytest.fixture(autouse=True)
def bare_machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    def openpty() -> None:
        raise OSError("out of pty devices")

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(needs, "find_spec", lambda name: None)
    monkeypatch.setattr(needs.pty, "openpty", openpty)
    needs.missing.cache_clear()
    needs.compiler.cache_clear()
    yield
    needs.missing.cache_clear()
    needs.compiler.cache_clear()


@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip.Exception), ("true", pytest.fail.Exception)])
def test_an_unmet_requirement_fails_only_on_ci(ci: str, outcome: type, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CI", ci)
    # Catch both, or an unexpected skip would merely skip this test.
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception), match="this machine has no chromium") as raised:
        need("chromium")
    assert raised.type is outcome


def test_the_header_lists_unmet_requirements() -> None:
    header = "\n".join(pytest_report_header())
    for lack in ("C compiler", "lzma module", "pseudo-terminals", "git history", "promtool"):
        assert f"This machine has no {lack}" in header
