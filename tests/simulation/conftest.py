"""Settings and fixtures for the tests that run simulations."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from madkv.limits import MIB
from tests.simulation.scenes import Store

ABANDONED_COROUTINE = "ignore:(?s).*coroutine ignored GeneratorExit:pytest.PytestUnraisableExceptionWarning"
"""The coroutines of a killed simulated process cannot finish their cleanup. `sim::run` ignores this too."""


def pytest_collection_modifyitems(items):
    for item in items:
        if item.path.parent == Path(__file__).parent:
            item.add_marker(pytest.mark.filterwarnings(ABANDONED_COROUTINE))


@pytest.fixture(name="store")
def simulated_store(monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    store = Store()
    monkeypatch.setattr("madkv.server.split.split_copy.BATCH_RECORDS", 2)
    monkeypatch.setattr("madkv.machine.data_directory.free_bytes", lambda root: 1000 * MIB)
    with store.site.opened():
        yield store
