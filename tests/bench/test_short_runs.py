"""A benchmark has a result even if its time is up before the first call."""

from pathlib import Path

import pytest

from tests.processes import StoreProcess
from tools.bench import across, counting

pytestmark = pytest.mark.slow


def test_workers_make_a_call_after_the_deadline(tmp_path: Path) -> None:
    with StoreProcess(tmp_path / "store") as store:
        assert across.work(store.address, 2, 10, False, 0)
        assert counting.count(store.address, 2, 0, "add").seconds
