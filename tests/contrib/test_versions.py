"""The versions of their frameworks that the backends accept."""

import re
from importlib import import_module
from importlib.util import find_spec
from runpy import run_path

import pytest

from madkv.contrib.common import SUPPORTED, needs_extra
from tests.processes import ROOT


@pytest.mark.parametrize("extra", SUPPORTED)
def test_the_supported_versions_are_those_that_the_extra_installs(extra: str) -> None:
    assert f'{extra.upper()} = ["{SUPPORTED[extra]}"]' in (ROOT / "setup.py").read_text()


@pytest.mark.parametrize(
    ("backend", "extra", "version"),
    [
        ("celery", "celery", "5.4.0"),
        ("django", "django", "5.1.15"),
        ("django_testing", "django", "4.2"),
        ("limits", "limits", "3.14.1"),
    ],
)
def test_an_older_version_is_refused_with_the_supported_range(
    monkeypatch: pytest.MonkeyPatch, backend: str, extra: str, version: str
) -> None:
    monkeypatch.setattr(import_module(extra), "__version__", version)
    with pytest.raises(ImportError, match=re.escape(f"{version} is too old: run `pip install '{SUPPORTED[extra]}'`")):
        run_path(find_spec(f"madkv.contrib.{backend}").origin)


@pytest.mark.parametrize("version", ["5.5.0", "5.5rc1", "5.10.0", "10.0", "0+unknown"])
def test_other_versions_are_accepted(monkeypatch: pytest.MonkeyPatch, version: str) -> None:
    monkeypatch.setattr("celery.__version__", version)
    with needs_extra("celery", "Celery"):
        pass
