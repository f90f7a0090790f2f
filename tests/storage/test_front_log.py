"""The front log: when it is used, and what a start, a check and a salvage find after a crash.

test_crash.py tears its commits.
"""

import errno
import math
import mmap
import shutil
from contextlib import closing
from itertools import product
from pathlib import Path
from unittest import mock

import attrs
import pytest

from madkv.levels import FLOOR
from madkv.operate.check import lines
from madkv.operate.compact import open_store
from madkv.raft.messages import HardState
from madkv.storage import front_log
from madkv.storage.batch import Batch
from madkv.storage.data_file import DataFile
from madkv.storage.directory.directory import DATA_FILE, FRONT_FILES, IDENTITY_FILE, Directory
from madkv.storage.durable import DurableStorage
from madkv.storage.environment import Unavailable
from madkv.storage.front_recovery import EARLIER_TEAR
from madkv.storage.meta_table import FRONT_KEY
from madkv.storage.offline import compaction
from madkv.storage.offline.salvaged import SalvagedStore
from madkv.storage.records import Damaged, DiskFull, StoreFailed
from tests.storage.tables import report_of
from tools.fixtures.stores import commit, configuration, entries, entry, log_of
from tools.storage.front_flips import count_outcomes

LAST = 6


def started(path, node="s0.0"):
    """Return a store that has committed each entry by itself."""
    directory = Directory(path, "c", node, bytes(16))
    store = DurableStorage(directory, configuration(1))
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


def test_a_manager_has_none(tmp_path):
    with closing(started(tmp_path, node="m.0")):
        assert not has_files(tmp_path)


def test_an_older_directory_gets_none_before_its_layout_is_raised(tmp_path):
    """An older version refuses a directory with files that it does not know."""
    with closing(DurableStorage(Directory(tmp_path, "c", "s0.0", bytes(16)), configuration(1))) as store:
        commit(store, Batch(HardState(1)))
        older = attrs.evolve(store.identity, layout=FLOOR - 1)
    (tmp_path / IDENTITY_FILE).write_text(older.to_json())
    with closing(open_store(tmp_path)) as store:
        assert not has_files(tmp_path)
        commit(store, Batch(entries=entries(1, 1)))
        assert store.identity.layout == FLOOR and not has_files(tmp_path)
        for index in 2, 3:
            commit(store, Batch(entries=entries(index, index)))
        assert has_files(tmp_path)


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


# --- Damage -----------------------------------------------------------------------------------------------------------

LATEST_WRITE = entry(LAST + 1, payload=b"the latest write")


def flip(path, text):
    data = path.read_bytes()
    assert text in data
    path.write_bytes(data.replace(text, bytes([text[0] ^ 1]) + text[1:]))


def newer_file(directory):
    (path,) = [directory / name for name in FRONT_FILES if LATEST_WRITE.payload in (directory / name).read_bytes()]
    return path


@pytest.fixture
def with_latest(store, tmp_path):
    commit(store, Batch(entries=(LATEST_WRITE,)))
    return copy_of(tmp_path)


@pytest.fixture
def torn(with_latest):
    flip(newer_file(with_latest), LATEST_WRITE.payload)
    return with_latest


def doubts(path):
    with closing(open_store(path)) as store:
        return store.doubts_log


def test_a_check_a_salvage_and_a_start_name_a_torn_file_and_what_may_be_lost(with_latest, caplog):
    path = newer_file(with_latest)
    flip(path, LATEST_WRITE.payload)
    *_, note, _, verdict = lines(with_latest, report_of(with_latest))
    assert f"{path.name} is torn" in note and "lost the writes of its last commit" in note
    assert verdict.endswith("sound, unless its torn front file was damaged")
    with closing(SalvagedStore(with_latest / DATA_FILE)) as store:
        assert store.doubts == [f"{path.name} is torn, so its last commit may be lost"]
    assert recovered(with_latest) == list(entries(1, LAST))
    assert caplog.messages == [f"{with_latest}: {note.removeprefix('note: ')}"]


def test_the_intact_records_of_a_damaged_file_count(with_latest, caplog):
    flip(newer_file(with_latest), entry(LAST).payload)
    assert salvaged(with_latest) == recovered(with_latest) == [*entries(1, LAST), LATEST_WRITE]
    assert "nothing is lost" in caplog.text and not doubts(with_latest)


def test_a_salvage_takes_the_intact_records_of_two_damaged_files(with_latest):
    for name, index in zip(FRONT_FILES, (3, 4), strict=True):
        flip(with_latest / name, entry(index).payload)
    assert salvaged(with_latest) == [*entries(1, LAST), LATEST_WRITE]


def test_no_flipped_bit_loses_a_write_in_silence():
    counts = count_outcomes(500, seed=1)
    assert counts.keys() == {"intact", "doubted"}


def test_the_flips_reveal_a_commit_that_does_not_repeat_the_previous_record(monkeypatch):
    monkeypatch.setattr(front_log.FrontLog, "_previous", mock.PropertyMock(return_value=None), raising=False)
    assert count_outcomes(500, seed=1)["refused"]


def test_a_flipped_bit_in_the_number_of_a_commit_loses_nothing(with_latest):
    """LMDB would take the file's earlier commit for its last, and its pages would be sound."""
    path = newer_file(with_latest)
    data = path.read_bytes()
    number_at = 144
    for page, bit in product((0, 1), range(4)):
        flipped = bytearray(data)
        flipped[page * mmap.PAGESIZE + number_at] ^= 1 << bit
        path.write_bytes(flipped)
        assert salvaged(with_latest)[-1] == LATEST_WRITE


def test_the_doubt_survives_restarts_and_a_compaction_until_it_is_ended(torn):
    assert doubts(torn) and not has_files(torn)
    with closing(open_store(torn)) as store:
        compaction.compact(store, torn, lambda done, total: None)
    assert report_of(torn).notes == [EARLIER_TEAR] and not report_of(torn).damage
    with closing(open_store(torn)) as store:
        assert store.doubts_log
        store.end_doubt()
        commit(store, Batch(HardState(2)))
    assert not doubts(torn)


def no_space(*_):
    raise OSError(errno.ENOSPC, "No space left on device")


def test_a_torn_file_stays_until_the_doubt_is_recorded(torn, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Directory, "record_doubt", no_space)
        with closing(open_store(torn)) as store, pytest.raises(DiskFull):
            commit(store, Batch(HardState(2)))
    assert has_files(torn) and doubts(torn)


def test_a_rebuilt_replica_has_no_doubt(torn):
    assert doubts(torn)
    with closing(Directory(torn, "c", "s0.0", bytes(16))) as directory:
        directory.renew(b"n" * 16)
        assert not directory.identity.doubts_log


def test_a_salvage_uses_the_files_although_their_number_is_lost(crashed):
    flip(crashed / DATA_FILE, FRONT_KEY)
    assert salvaged(crashed) == list(entries(1, LAST))


def test_without_their_number_a_salvage_still_omits_entries_that_were_removed(store, tmp_path):
    commit(store, Batch(HardState(2), entries(3, 3, term=2)))
    flip((crashed := copy_of(tmp_path)) / DATA_FILE, FRONT_KEY)
    assert [each.term for each in salvaged(crashed)] == [1, 1, 2]


@pytest.fixture
def bad_sector(monkeypatch):
    """Return a function after which the disk cannot read the first front file."""
    real_open = Path.open

    def failing_open(path, *arguments, **named):
        if path.name == FRONT_FILES[0]:
            raise OSError(errno.EIO, "Input/output error")
        return real_open(path, *arguments, **named)

    return lambda: monkeypatch.setattr(Path, "open", failing_open)


def test_an_unreadable_file_is_damage(crashed, bad_sector):
    bad_sector()
    with pytest.raises(Damaged, match=r"front\.0\.mdb cannot be read: Input/output error"):
        open_store(crashed)
    assert "front.0.mdb cannot be read" in str(report_of(crashed).damage)


def test_after_a_pause_a_commit_avoids_a_bad_sector_that_lmdb_would_meet_in_its_map(
    store, tmp_path, bad_sector, monkeypatch, caplog
):
    commit(store, Batch())
    assert not store.has_front_entries
    with monkeypatch.context() as patch:
        patch.setattr(front_log, "monotonic", lambda: math.inf)
        bad_sector()
        commit(store, Batch(entries=(LATEST_WRITE,)))
    monkeypatch.undo()
    assert "front.0.mdb cannot be read" in caplog.text and not store.has_front_entries
    assert recovered(copy_of(tmp_path)) == [*entries(1, LAST), LATEST_WRITE]


def test_a_running_store_replaces_a_damaged_front_log_and_says_so(store, tmp_path, caplog):
    for name in FRONT_FILES:
        with (tmp_path / "live" / name).open("r+b") as file:
            file.seek(2 * mmap.PAGESIZE)
            file.write(bytes(front_log.FILE_BYTES // 2))
    commit(store, Batch(entries=(LATEST_WRITE,)))
    assert "replacing the damaged front log" in caplog.text
    assert recovered(copy_of(tmp_path)) == [*entries(1, LAST), LATEST_WRITE]
    commit(store, Batch(applied_index=1))
    for index in LAST + 2, LAST + 3:
        commit(store, Batch(entries=entries(index, index)))
    assert store.has_front_entries and not doubts(copy_of(tmp_path, "later"))


def test_a_full_disk_does_not_hold_up_the_end_of_a_doubt(torn, monkeypatch):
    with closing(open_store(torn)) as store:
        monkeypatch.setattr(Directory, "record_doubt", no_space)
        store.end_doubt()
        commit(store, Batch(HardState(2)))
        assert not store.doubts_log
