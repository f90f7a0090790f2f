"""Each long walk over a running store preloads its file, and an ordinary scan does not."""

import sys
from contextlib import ExitStack

import pytest

from madkv import BlockingClient
from madkv.limits import MARK_MIN
from madkv.operate.admin_client import AdminClient
from madkv.wire import codec
from tests.processes import COMMAND_SECONDS_MAX, Process, StoreProcess, free_address, madkv, patient_queries

pytestmark = pytest.mark.slow
MACHINE = """
import pathlib, sys
from madkv.cli import main
from madkv.replica import preloader, read_ahead
from madkv.storage.views import TransactionView

cold = pathlib.Path(sys.argv[1])  # The cache counts as cold while this file exists.
TransactionView.would_miss = lambda *_: cold.exists()
read_ahead.ReadAhead.assume_cached = lambda self: cold.unlink()
preloader.ESTIMATE_EVERY_SECONDS = preloader.REST_FACTOR = 0
preloader.HELD_BYTES_PER_SECOND = 1
sys.exit(main(sys.argv[2:]))
"""


def test_long_walks_preload(tmp_path):
    address = free_address()
    cold = tmp_path / "cold"
    with ExitStack() as stack:
        stack.enter_context(patient_queries())
        stack.enter_context(Process([sys.executable, "-c", MACHINE, cold, "start", address, "--dir", tmp_path / "0"]))
        store = stack.enter_context(BlockingClient(address, timeout=COMMAND_SECONDS_MAX))
        for number in range(1600):  # more than the log keeps, so that a join needs a snapshot
            store.put(f"k{number % 800}", b"x" * 80_000)

        cold.touch()
        assert len(list(store.pairs(prefix="k"))) == 800
        admin = AdminClient(address)
        for is_bulk in False, True:  # as the scrub compares, and as a rebuild does
            for step in "expect_small", "mark", "digest":
                admin.call(0, codec.COMPARE, codec.fields(step=step, mark=MARK_MIN + is_bulk, bulk=is_bulk or None))
            assert cold.exists() != is_bulk

        for words in ["du"], ["compare"], ["backup", tmp_path / "backup"], ["split", "s0"]:
            cold.touch()
            assert madkv(*words, "--address", address).returncode == 0
            assert not cold.exists(), words

        cold.touch()
        joiner = stack.enter_context(StoreProcess(tmp_path / "1", "--join", address))
        assert joiner.is_running and not cold.exists()
        cold.touch()
        assert madkv("split", "k9", "--yes", "--address", address).returncode == 0
        assert not cold.exists()
