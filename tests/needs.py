"""Skips tests that take something which a small machine lacks."""

import pytest

from tools.check.needs import missing


def need(name: str) -> None:
    """Skip the running test if this machine lacks it, with the reason that `./justw test` prints at its start."""
    if reason := missing().get(name):
        pytest.skip(f"this machine has {reason}")
