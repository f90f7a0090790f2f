"""The front log: when it is used, and what a start, a check and a salvage find after a crash.

test_crash.py tears its commits.
"""

import errno
import shutil
from contextlib import closing

import pytest

from madkv.levels import FLOOR, LATEST
from madkv.operate.compact import open_store
from madkv.raft.messages import HardState
from madkv.storage import front_log
from madkv.storage.batch import Batch
from madkv.storage.data_file import DataFile
from madkv.storage.directory.directory import DATA_FILE, FRONT_FILES, Directory
from madkv.storage.durable import DurableStorage
from madkv.storage.environment import Unavailable
from madkv.storage.offline import compaction
from madkv.storage.offline.salvaged import SalvagedStore
from madkv.storage.records import Damaged, DiskFull, StoreFailed
from tests.storage.tables import report_of
from tools.fixtures.stores import commit, configuration, entries, entry, log_of

LAST = 6


def started(path, layout=LATEST, node="s0.0"):
    """Return a store that has committed each entry by itself."""
    directory = Directory(path, "c", node, bytes(16))
    store = DurableStorage(directory, configuration(1))
    directory.raise_layout(layout)
    commit(store, Batch(HardState(1)))
    for index in range(1, LAST + 1):
        commit(store, Batch(entries=entries(index, index)))
    return store


@pytest.fixture
def store(tmp_path):
    with closing(started(tmp_path / "live")) as store:
        yield store


def copy_of(tmp_path, name="crashed"):
    """Return a directory as `kill -9` would leave it."""
    (copy := tmp_path / name).mkdir()
    for path in (tmp_path / "live").iterdir():
        with path.open("rb") as file:
            (copy / path.name).write_bytes(file.read(4 << 20))  # The rest of the data file is a hole.
    return copy


@pytest.fixture
def crashed(store, tmp_path):
    return copy_of(tmp_path)


def recovered(path):
    with closing(open_store(path)) as store:
        return log_of(store)


def salvaged(path):
    with closing(SalvagedStore(path / DATA_FILE)) as store:
        return list(store.unflushed_entries())


def commits_of(store):
    return store.file.environment.info()["last_txnid"]


def has_files(path):
    return any((path / name).exists() for name in FRONT_FILES)


def test_short_appends_leave_the_data_file_alone_until_the_front_log_is_full(store, tmp_path):
    before, payload = commits_of(store), bytes(front_log.HELD_BYTES_MAX // 20)
    for index in range(LAST + 1, LAST + 23):
        commit(store, Batch(entries=(entry(index, payload=payload),)))
        assert commits_of(store) == before + (index >= LAST + 20)
    assert recovered(copy_of(tmp_path)) == log_of(store) and store.last_index == LAST + 22


def test_entries_are_read_across_both_files(store):
    for first in range(1, LAST + 1):
        assert store.entries(first, LAST, 0) == [entry(first)]
        for last in range(first, LAST + 1):
            assert store.entries(first, last, 1 << 20) == list(entries(first, last))


@pytest.mark.parametrize(("layout", "node"), [(FLOOR, "s0.0"), (LATEST, "m.0")])
def test_an_older_layout_and_a_manager_have_none(tmp_path, layout, node):
    with closing(started(tmp_path, layout, node)):
        assert not has_files(tmp_path)


def test_a_disk_with_little_room_has_none(tmp_path, monkeypatch):
    monkeypatch.setattr(front_log, "free_bytes", lambda path: front_log.FREE_BYTES_MIN - 1)
    with closing(started(tmp_path)) as store:
        assert not has_files(tmp_path) and log_of(store) == list(entries(1, LAST))


def test_a_clean_stop_leaves_only_the_data_file(tmp_path):
    started(tmp_path).close()
    assert not has_files(tmp_path) and report_of(tmp_path).log_last == LAST


def test_a_check_a_salvage_and_a_compaction_see_all_entries(crashed):
    report = report_of(crashed)
    assert (report.log_last, report.damage) == (LAST, {})
    assert salvaged(crashed) == list(entries(1, LAST))
    with closing(open_store(crashed)) as store:
        compaction.compact(store, crashed, lambda done, total: None)
    assert not has_files(crashed) and recovered(crashed) == list(entries(1, LAST))


def test_a_truncation_in_the_same_term_does_not_bring_entries_back(store, tmp_path):
    commit(store, Batch(entries=(replacement := entry(3, payload=b"other"),)))
    assert recovered(copy_of(tmp_path)) == [*entries(1, 2), replacement]


@pytest.mark.parametrize("left", [FRONT_FILES, FRONT_FILES[:1], FRONT_FILES[1:]])
def test_files_that_an_interrupted_recovery_has_left_are_ignored(crashed, tmp_path, left):
    with closing(open_store(crashed)) as store:
        commit(store, Batch(HardState(2), entries(2, 2, term=2)))
    for name in left:
        shutil.copy(tmp_path / "live" / name, crashed)
    assert [each.term for each in recovered(crashed)] == [1, 2]
    assert not has_files(crashed)


def test_a_start_on_a_full_disk_has_all_entries(crashed, monkeypatch):
    def full(*_):
        raise DiskFull("no room")

    with monkeypatch.context() as patch:
        patch.setattr(DataFile, "commit", full)
        assert recovered(crashed) == list(entries(1, LAST))
        store = open_store(crashed)
    with closing(store):
        commit(store, Batch(entries=entries(LAST + 1, LAST + 1)))
    assert recovered(crashed) == list(entries(1, LAST + 1))


def test_a_full_front_file_gives_way_to_the_data_file(tmp_path, monkeypatch):
    monkeypatch.setattr(front_log, "FILE_BYTES", 128 << 10)
    monkeypatch.setattr(front_log, "RECORD_BYTES_MAX", 64 << 10)
    with closing(started(tmp_path / "live")) as store:
        for index in range(LAST + 1, LAST + 6):
            commit(store, Batch(entries=(entry(index, payload=bytes(60_000)),)))
            assert recovered(copy_of(tmp_path, str(index))) == log_of(store)


@pytest.mark.parametrize("lose", ["one file", "both contents"])
def test_lost_files_are_damage(crashed, lose):
    if lose == "one file":
        (crashed / FRONT_FILES[1]).unlink()
    else:
        for name in FRONT_FILES:
            (crashed / name).write_bytes(bytes(front_log.FILE_BYTES))
    with pytest.raises(Damaged, match="the last writes may be lost"):
        open_store(crashed)
    assert "the last writes may be lost" in str(report_of(crashed).damage)
    with closing(SalvagedStore(crashed / DATA_FILE)) as store:
        assert "the last writes may be lost" in store.doubts[0]


@pytest.mark.parametrize("name", FRONT_FILES)
def test_a_salvage_reads_the_only_file_that_is_left(crashed, name):
    (crashed / name).unlink()
    assert salvaged(crashed) in (list(entries(1, LAST - 1)), list(entries(1, LAST)))


def test_a_failure_to_read_is_not_taken_for_a_torn_file(crashed, monkeypatch):
    def no_descriptor(*_, **__):
        raise OSError(errno.EMFILE, "Too many open files")

    with monkeypatch.context() as patch:
        patch.setattr(front_log, "verify", no_descriptor)
        with pytest.raises(Unavailable, match=r"front\.0\.mdb cannot be read: Too many open files"):
            open_store(crashed)
        with closing(SalvagedStore(crashed / DATA_FILE)) as store:
            assert "front.0.mdb cannot be read" in store.doubts[0]
    assert recovered(crashed) == list(entries(1, LAST))


def test_no_commit_follows_a_failed_sync(store, monkeypatch):
    def fail(*_):
        raise StoreFailed("a commit failed")

    with monkeypatch.context() as patch, pytest.raises(StoreFailed):
        patch.setattr(front_log.FrontLog, "_sync", fail)
        commit(store, Batch(entries=entries(LAST + 1, LAST + 1)))
    with pytest.raises(StoreFailed, match="an earlier commit failed"):
        commit(store, Batch(entries=entries(LAST + 1, LAST + 1)))
