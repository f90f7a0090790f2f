"""A full or corrupting disk: the store stops with a clear one-line error, and loses nothing."""

import re
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from madkv.storage import data_file
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import DATA_FILE
from madkv.storage.records import Damaged, encode_entry, index_key
from tests.needs import unmet
from tests.processes import ROOT
from tests.storage.pages import lose_last_record
from tools.fixtures.stores import commit, entries, entry, opened, pieces_of
from tools.storage.crash import Expected, check_directory, check_writable, writer_command

FLIPS = 60
FILE_BYTES_MAX = 1_200_000
"""Larger than a new store, but smaller than what the workload needs."""


def in_a_namespace() -> list[str] | None:
    """Return a command prefix that enters a private mount namespace, or None if that is not permitted here."""
    for unshare in (["unshare", "-m"], ["unshare", "-U", "-r", "-m"]):
        try:
            if subprocess.run([*unshare, "mount", "-t", "tmpfs", "tmpfs", "/mnt"], capture_output=True).returncode == 0:
                return unshare
        except FileNotFoundError:
            pass
    return None


@pytest.mark.gate
def test_a_full_disk_is_named_when_a_commit_or_the_creation_of_a_store_fails(tmp_path: Path) -> None:
    """Fill a real file system, and also try to open and create stores on it."""
    unshare = in_a_namespace()
    if unshare is None:
        unmet("this machine allows no mount namespaces; see test_a_file_size_limit_fails_a_commit_cleanly")
    command = [*unshare, sys.executable, "-m", "tests.storage.full_disk", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    written, _, without, new, *too_small, after = done.stdout.splitlines()
    assert re.search(r"status 1, [0-9]+ acknowledged, said 'madkv: .* a commit failed: .*disk is full\)'$", written)
    assert without.endswith("lock.mdb cannot be created: No space left on device (its disk is full)")
    assert re.search(r"cannot use the directory \S+/new: No space left on device$", new)
    for line in too_small:
        assert re.search(r" cannot be created: .* \(its disk (has [0-9,]+ bytes free|is full)\)$", line), line
    assert len(too_small) == 3
    assert after.endswith("and goes on")


@pytest.mark.gate
def test_a_file_size_limit_fails_a_commit_cleanly(tmp_path: Path) -> None:
    """A file size limit stands in for a full disk where mounting is not permitted."""

    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (FILE_BYTES_MAX, FILE_BYTES_MAX))

    store = tmp_path / "store"
    command = writer_command(store, 2, 100_000)
    done = subprocess.run(command, cwd=ROOT, preexec_fn=limit, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1
    assert re.fullmatch(r"madkv: .* a commit failed: .*File too large.*\n", done.stderr)
    check_directory(store, Expected(2), int(done.stdout.split()[-1]))
    check_writable(store)


@pytest.mark.slow
def test_a_flipped_bit_in_a_key_or_value_never_changes_a_replicas_answer() -> None:
    command = [sys.executable, "-m", "tools.fuzzing.flips", "60"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert int(re.findall(r"detected=([0-9]+)", done.stdout)[0]) > 10


@pytest.mark.gate
def test_flipped_bits_are_never_returned_as_data() -> None:
    """Wherever the bit is, a read returns correct data, fails, or kills the process."""
    command = [sys.executable, "-m", "tools.storage.flips", str(FLIPS)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    counts = dict(re.findall(r"(\w+)=([0-9]+)", done.stdout))
    assert int(counts["same"]) > FLIPS / 4 and int(counts["refused"]) > FLIPS / 4


def test_a_page_that_has_lost_records_is_noticed(tmp_path: Path) -> None:
    """LMDB's pages have no checksums. A shortened log would lose acknowledged entries, and a shortened snapshot would
    spread the loss, so both are counted. A single Get cannot detect it.
    """
    for record in (b"e9.1", b"v9", b"s9"):
        path = tmp_path / record.decode()
        store = opened(str(path))
        tables = ({b"k%d" % n: b"v%d" % n for n in range(10)}, {b"k%d" % n: b"s%d" % n for n in range(10)})
        commit(store, Batch(None, entries(1, 9), *tables, 1))
        store.close()
        lose_last_record(path / DATA_FILE, record)
        if record == b"e9.1":
            with pytest.raises(Damaged, match="the log has lost entries: it ends at entry 8"):
                opened(str(path))
            continue
        store = opened(str(path))
        with pytest.raises(Damaged, match="a table has lost records"):
            pieces_of(store.open_snapshot())
        if record == b"s9":
            with pytest.raises(Damaged, match="a table has lost records"):
                store.sessions()
        store.close()


@pytest.mark.parametrize(
    ("key", "record", "line"),
    [
        (5, None, "the log jumps from entry 4 to 6"),
        (5, encode_entry(entry(5, term=0)), "the log's terms decrease at entry 5"),
        (1, None, "the log jumps from entry 0 to 2"),
        (9, None, "the data goes up to entry 9, the log from 0 to 8"),
    ],
)
def test_an_inconsistent_log_is_rejected(tmp_path: Path, key: int, record: bytes | None, line: str) -> None:
    """Each record is individually intact, as it would be after a bug rather than a disk fault."""
    store = opened(str(tmp_path / "store"))
    commit(store, Batch(entries=entries(1, 9), applied_index=9 if key == 9 else 0))
    with store._env.begin(write=True) as txn:
        if record is None:
            txn.delete(index_key(key), db=store._log_table)
        else:
            txn.put(index_key(key), record, db=store._log_table)
    store.close()
    with pytest.raises(Damaged, match=line):
        opened(str(tmp_path / "store"))


def test_the_reader_table_fits_its_reservation(tmp_path: Path) -> None:
    opened(str(tmp_path / "store")).close()
    (tmp_path / "store" / data_file.READERS_FILE).unlink()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(data_file, "_reserve", lambda path, size: None)
        opened(str(tmp_path / "store")).close()
    assert (tmp_path / "store" / data_file.READERS_FILE).stat().st_size == data_file.READERS_BYTES
