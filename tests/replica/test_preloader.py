"""A long walk over a cold store waits while its real file is read in order."""

import os
from contextlib import closing

import psutil
import pytest
from twisted.internet.task import Clock

from madkv.limits import KIB, MIB
from madkv.replica import preloader
from madkv.replica.preloader import HOLD_SECONDS_MAX, IDLE_SECONDS, Preloader
from madkv.state.read_plans import Span
from madkv.storage import preload
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import CRASH_FILE
from madkv.storage.preload import Preload, preload_stopped
from tests.replica.stepped import SteppedReaders
from tools.fixtures.stores import commit, entries, opened

PAIRS = {b"%04d" % number: bytes(900) for number in range(2000)}
EVERYTHING = Span(b"", None, 1000, MIB)


class Replica:
    def __init__(self, path):
        self.store = opened(str(path))
        commit(self.store, Batch(entries=entries(1, 1), pairs=PAIRS, applied_index=1))
        self.clock = Clock()
        self.readers = SteppedReaders()
        self.events = []
        self.lock = path.parent / CRASH_FILE
        self.preloader = Preloader(
            storage=self.store,
            readers=self.readers,
            clock=self.clock,
            lock=self.lock,
            loaded=lambda: self.events.append("loaded"),
        )

    def hold(self, step=EVERYTHING):
        return self.preloader.hold(step, lambda: self.events.append("resumed"))

    def run_jobs(self):
        while self.readers.waiting:
            self.readers.advance()
        return self.events

    def delete_most(self):
        commit(self.store, Batch(entries=entries(2, 2), pairs=dict.fromkeys(list(PAIRS)[100:]), applied_index=2))


@pytest.fixture
def replica(tmp_path, monkeypatch):
    monkeypatch.setattr(preload, "STEP_SECONDS", 0)
    monkeypatch.setattr(preload, "BLOCK_BYTES", 64 * KIB)
    (tmp_path / CRASH_FILE).touch()
    replica = Replica(tmp_path / "s0")
    yield replica
    replica.store.close()
    assert not replica.clock.getDelayedCalls()
    assert not [file for file in psutil.Process().open_files() if file.path.startswith(f"{tmp_path}/")]


def test_concurrent_walks_wait_for_one_pass(replica):
    assert replica.hold() and replica.hold()
    assert replica.run_jobs() == ["loaded", "resumed", "resumed"]
    assert replica.readers.jobs_run == 1 + -(-replica.store.file.used_bytes // (64 * KIB))
    assert not replica.hold()


@pytest.mark.parametrize(
    ("start", "before", "pays"), [(b"1000", None, True), (b"1950", None, False), (b"0500", b"0550", False)]
)
def test_only_a_large_range_is_worth_it(replica, start, before, pays):
    replica.hold(Span(start, before, 1000, MIB))
    assert replica.run_jobs() == ["loaded"] * pays + ["resumed"]


def test_a_cached_file_is_not_read(replica):
    replica.readers.is_cold = False
    replica.hold()
    assert replica.run_jobs() == ["resumed"]


def test_a_file_of_free_pages_is_not_read(replica):
    replica.delete_most()
    replica.hold()
    assert replica.run_jobs() == ["resumed"]


def test_a_file_that_does_not_fit_is_not_read(replica, monkeypatch):
    monkeypatch.setattr(preload, "cache_bytes_max", lambda: 2 * replica.store.file.used_bytes - 2)
    replica.hold()
    assert replica.run_jobs() == ["resumed"]
    preload_stopped(replica.store.file.path, lambda done, total: pytest.fail("it was read"))


def test_a_walk_goes_on_during_a_slow_preload_which_ends_with_it(replica):
    replica.hold()
    replica.readers.advance()
    replica.clock.advance(HOLD_SECONDS_MAX)
    assert replica.run_jobs() == ["resumed"]
    assert replica.preloader.preload.read_bytes == 64 * KIB
    replica.clock.advance(IDLE_SECONDS)
    assert replica.preloader.preload is None


@pytest.mark.parametrize("jobs", [0, 1, 2])
def test_a_replica_that_stops_reads_no_more(replica, jobs):
    replica.hold()
    for _ in range(jobs):
        replica.readers.advance()
    replica.preloader.stop()
    assert not replica.hold()
    assert replica.run_jobs() == ["resumed"]
    assert replica.readers.jobs_run == jobs + 1


def test_a_machine_preloads_one_file_at_a_time(replica):
    with closing(Preload(replica.store.file.path, 1, replica.lock)) as other:
        assert other.take_lock()
        replica.hold()
        assert replica.run_jobs() == []
    replica.clock.advance(preloader.STEP_SECONDS)
    assert replica.run_jobs() == ["loaded", "resumed"]


def test_a_stopped_file_is_read_unless_it_is_mostly_free(replica):
    left = []
    preload_stopped(replica.store.file.path, lambda done, total: left.append(total - done))
    assert left[-1] <= 64 * KIB < left[0]
    replica.delete_most()
    preload_stopped(replica.store.file.path, lambda done, total: pytest.fail("it was read"))


@pytest.mark.parametrize("size", [0, 100, 8192, MIB])
def test_a_damaged_file_is_left_to_the_walk(replica, tmp_path, size):
    with replica.store.file.path.open("rb") as file:
        (tmp_path / "cut").write_bytes(os.pread(file.fileno(), size, 0))
    preload_stopped(tmp_path / "cut", lambda done, total: pytest.fail("it was read"))
