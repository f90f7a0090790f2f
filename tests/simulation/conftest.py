"""Settings for the tests that run simulations."""

from pathlib import Path

import pytest

ABANDONED_COROUTINE = "ignore:(?s).*coroutine ignored GeneratorExit:pytest.PytestUnraisableExceptionWarning"
"""The coroutines of a killed simulated process cannot finish their cleanup. `sim::run` ignores this too."""


def pytest_collection_modifyitems(items):
    for item in items:
        if item.path.parent == Path(__file__).parent:
            item.add_marker(pytest.mark.filterwarnings(ABANDONED_COROUTINE))
