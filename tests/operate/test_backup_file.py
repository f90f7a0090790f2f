"""The backup file format: round trips, and detection of corrupt, truncated and spliced files."""

import errno
import gzip
import io
import json
import os
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from madkv.errors import MadKVError
from madkv.model.ranges import KeyRange
from madkv.operate.backups import backup_file
from madkv.operate.backups.backup import check_backup
from madkv.operate.backups.backup_file import (
    MAGIC,
    MAGIC_WITH_TTLS,
    BackupPoint,
    BackupReader,
    BackupWriter,
    DamagedBackup,
    NotABackup,
    gap_in,
)
from madkv.system import console
from tests.needs import need_linux
from tests.operate.sample_backup import HIGH, LOW, PAIRS, verify, write


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "file.backup"


def test_a_written_file_is_private_and_reads_back_the_same(path: Path) -> None:
    written = write(path)
    assert verify(path) == written
    assert (written.cluster, written.epoch, written.version, written.pairs) == ("c0ffee", 4, "0.1.0", 5)
    assert [point for point, _, _ in written.points] == [LOW, HIGH]
    assert written.token == 9
    assert "token" not in LOW.facts(), "as before format level 3"
    assert list(BackupReader(path).pages()) == [page for pages in PAIRS.values() for page in pages]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert os.listdir(path.parent) == [path.name], "nothing else is left"


@pytest.mark.parametrize(("ttl_ms", "magic", "other"), [(0, MAGIC, MAGIC_WITH_TTLS), (1, MAGIC_WITH_TTLS, MAGIC)])
def test_only_a_file_with_ttls_has_version_2(path: Path, ttl_ms: int, magic: bytes, other: bytes) -> None:
    with BackupWriter(path, force=False) as writer:
        writer.begin("c0ffee", 4, "", "")
        writer.begin_group(BackupPoint("s0", (KeyRange(),), 1, 1, ""))
        writer.page([(b"a", b"1", 0), (b"b", b"2", ttl_ms)])
        writer.end_group()
        writer.finish()
    assert path.read_bytes().startswith(magic)
    assert verify(path).expiring_keys == ttl_ms
    path.write_bytes(other + path.read_bytes().removeprefix(magic))
    with pytest.raises(DamagedBackup, match="its version does not match its content"):
        verify(path)


def test_a_restarted_file_discards_earlier_data(path: Path, tmp_path: Path) -> None:
    """After a leader change, for example, the earlier attempt must leave no trace."""
    with BackupWriter(path, force=False) as writer:
        for has_all in (False, True):
            writer.begin("c0ffee", 4, "2026-01-02T03:04:05.000+00:00", "0.1.0")
            for point in (LOW, HIGH):
                writer.begin_group(point)
                for page in PAIRS[point.group] if has_all else [[(b"c", b"old" * 5000, 7)], [(b"d", b"old", 0)]]:
                    writer.page(page)
                if has_all or point is LOW:
                    writer.end_group()
        writer.finish()
    write(tmp_path / "straight")
    assert path.read_bytes() == (tmp_path / "straight").read_bytes()


@pytest.mark.gate
def test_corruption_of_any_byte_is_detected(path: Path) -> None:
    write(path)
    whole = path.read_bytes()
    for at in range(len(whole)):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        with pytest.raises(NotABackup if at < len(MAGIC) else DamagedBackup):
            verify(path)
    path.write_bytes(whole)
    verify(path)


@pytest.mark.gate
def test_truncation_and_trailing_data_are_detected(path: Path) -> None:
    write(path)
    whole = path.read_bytes()
    for length in range(len(whole)):
        path.write_bytes(whole[:length])
        with pytest.raises(NotABackup if length < len(MAGIC) else DamagedBackup):
            verify(path)
    path.write_bytes(whole + b"\0")
    with pytest.raises(DamagedBackup, match="there is data after its end"):
        verify(path)


def test_a_splice_of_two_backups_is_detected(path: Path, tmp_path: Path) -> None:
    """Each section is valid alone, so only the file checksum detects this."""
    write(path)
    other = tmp_path / "other"
    with BackupWriter(other, force=False) as writer:
        writer.begin("c0ffee", 4, "2026-01-02T03:04:05.000+00:00", "0.1.1")
        for point in (LOW, HIGH):
            writer.begin_group(point)
            for page in PAIRS[point.group]:
                writer.page(page)
            writer.end_group()
        writer.finish()
    one, two = path.read_bytes(), other.read_bytes()
    assert len(one) == len(two)
    at = one.index(b'{"group": "s1"') - 5
    path.write_bytes(one[:at] + two[at:])
    with pytest.raises(DamagedBackup, match="the checksum of the whole file does not match"):
        verify(path)


def test_ranges_must_cover_each_key_exactly_once(path: Path) -> None:
    write(path, (LOW,))
    with pytest.raises(DamagedBackup, match="do not own each key once, such as b'k'"):
        verify(path)


def test_a_key_outside_its_groups_ranges_is_detected(path: Path) -> None:
    with BackupWriter(path, force=False) as writer:
        writer.begin("c0ffee", 4, "", "")
        writer.begin_group(LOW)
        writer.page([(b"z", b"", 0)])
        writer.end_group()
        writer.finish()
    with pytest.raises(DamagedBackup, match="s0 has the key b'z', but does not own it"):
        verify(path)


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"_last_key": b""}, "the keys of s0 are not sorted, near b'j'"),
        ({"pairs": 3}, "s0 has 4 pairs, and should have 5"),
        ({"data_bytes": 0}, "s0 has 4 pairs, and should have"),
    ],
)
def test_a_group_from_a_faulty_writer_is_detected(path: Path, wrong: dict[str, object], why: str) -> None:
    """All checksums match."""
    with BackupWriter(path, force=False) as writer:
        writer.begin("c0ffee", 4, "", "")
        writer.begin_group(BackupPoint("s0", (KeyRange(),), 1, 1, ""))
        writer.page([(b"a", b"1", 0), (b"j", b"2", 0)])
        for name, value in wrong.items():
            setattr(writer, name, value)
        writer.page([(b"j" if "_last_key" in wrong else b"k", b"3", 0), (b"l", b"4", 0)])
        writer.end_group()
        writer.finish()
    with pytest.raises(DamagedBackup, match=why):
        verify(path)


@pytest.mark.parametrize(
    ("kind", "wrong", "why"),
    [
        (backup_file.HEAD, b"[" * 1_000_000, "is not a JSON object"),
        (backup_file.HEAD, b" " * 2_000_000, "an impossible length"),
        (backup_file.HEAD, b"{}", "the field 'cluster' is missing"),
        (backup_file.HEAD, {"epoch": float("inf")}, "'epoch' is not an unsigned 64-bit integer"),
        (backup_file.HEAD, {"cluster": "c" * 1000}, "'cluster' is not a short line of text"),
        (backup_file.HEAD, {"version": "\x1b[2J\n"}, "'version' is not a short line of text"),
        (backup_file.GROUP, {"token": 2**70}, "'token' is not an unsigned 64-bit integer"),
        (backup_file.GROUP, {"index": -1}, "'index' is not an unsigned 64-bit integer"),
        (backup_file.GROUP, {"ranges": [[1, None]]}, "the bound of a range is not a key"),
        (backup_file.GROUP, {"ranges": [["", "k" * 512]]}, "the bound of a range is not a key"),
        (backup_file.GROUP, {"ranges": [["", None]] * 1001}, "more than 1,000 ranges"),
        (backup_file.TTLS, b"\xff" * 16, "an impossible TTL"),
        (backup_file.GROUP_END, {"pairs": "many"}, "'pairs' is not an unsigned 64-bit integer"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_impossible_field_is_detected(
    path: Path, monkeypatch: pytest.MonkeyPatch, kind: int, wrong: bytes | dict[str, object], why: str
) -> None:
    """All checksums match."""
    write_frame = BackupWriter._frame

    def write_wrong_frame(writer: BackupWriter, its_kind: int, body: bytes) -> None:
        if its_kind == kind:
            body = wrong if isinstance(wrong, bytes) else json.dumps(json.loads(body) | wrong).encode()
        write_frame(writer, its_kind, body)

    monkeypatch.setattr(BackupWriter, "_frame", write_wrong_frame)
    write(path)
    with pytest.raises(DamagedBackup, match=why):
        verify(path)


def test_the_number_of_groups_is_limited(path: Path) -> None:
    write(path, (LOW,) * 51)
    with pytest.raises(DamagedBackup, match="more than 50 groups"):
        verify(path)


def test_the_file_is_synced_before_it_gets_its_name(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[tuple[bool, bool]] = []
    monkeypatch.setattr(
        backup_file, "sync", lambda file: synced.append((stat.S_ISDIR(os.fstat(file).st_mode), path.exists()))
    )
    write(path)
    assert synced == [(False, False), (True, True)], "the file, and then the directory with its name"


def test_unsorted_keys_are_rejected(path: Path) -> None:
    for pages in ([[(b"b", b"", 0), (b"a", b"", 0)]], [[(b"b", b"", 0)], [(b"b", b"", 0)]]):
        with (
            pytest.raises(MadKVError, match="s0 returned keys that are not sorted"),
            BackupWriter(path, force=False) as writer,
        ):
            writer.begin_group(LOW)
            for page in pages:
                writer.page(page)
    assert os.listdir(path.parent) == []


def test_an_existing_file_is_preserved(path: Path, tmp_path: Path) -> None:
    """The existing file also stays intact if the new backup fails."""
    path.write_bytes(b"precious")
    with pytest.raises(FileExistsError, match="--force replaces it"):
        write(path)
    with pytest.raises(RuntimeError), BackupWriter(path, force=True) as writer:
        writer.begin_group(LOW)
        raise RuntimeError
    assert path.read_bytes() == b"precious"
    write(path, force=True)
    verify(path)
    with pytest.raises(IsADirectoryError, match="name a file in it"):
        write(tmp_path)
    with pytest.raises(FileNotFoundError):
        write(tmp_path / "not" / "there")


def test_a_file_created_during_the_backup_is_not_replaced(path: Path) -> None:
    with pytest.raises(FileExistsError), BackupWriter(path, force=False) as writer:
        path.write_bytes(b"precious")
        writer.finish()
    assert path.read_bytes() == b"precious"
    assert os.listdir(path.parent) == [path.name]


BEGIN = """
import sys
from pathlib import Path
from madkv.operate.backups.backup_file import BackupWriter

with BackupWriter(Path(sys.argv[1]), force=False) as writer:
    writer.begin("c0ffee", 4, "2026-01-02T03:04:05.000+00:00", "0.1.0")
    writer._file.flush()
    print("begun", flush=True)
    sys.stdin.read()
"""


def test_a_killed_writer_leaves_no_file(path: Path) -> None:
    """A leftover file would go unnoticed, and would contain all the data."""
    need_linux("O_TMPFILE")
    process = subprocess.Popen(
        [sys.executable, "-c", BEGIN, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    with process:
        assert process.stdout is not None
        assert process.stdout.readline() == "begun\n"
        process.kill()
    assert os.listdir(path.parent) == []


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.EISDIR, errno.EINVAL])
def test_a_backup_is_atomic_without_anonymous_files_too(
    path: Path, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    need_linux("O_TMPFILE")
    real = os.open

    def without_anonymous_files(name: Path, flags: int, mode: int = 0o777) -> int:
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            raise OSError(number, os.strerror(number))
        return real(name, flags, mode)

    monkeypatch.setattr(os, "open", without_anonymous_files)
    for _ in range(2):
        written = write(path, force=True)
        assert verify(path) == written
        assert os.listdir(path.parent) == [path.name]
    with pytest.raises(MadKVError, match="not sorted"), BackupWriter(path, force=True) as writer:
        writer.begin_group(LOW)
        writer.page([(b"b", b"", 0), (b"a", b"", 0)])
    assert os.listdir(path.parent) == [path.name]
    assert verify(path) == written


def test_a_backup_goes_to_the_disk_while_it_is_written(path, monkeypatch):
    """Otherwise gigabytes would go at once, and the commits of a store on the same disk would wait for them."""
    need_linux("a hint that starts writeback")
    sizes_mib = []
    advise = os.posix_fadvise

    def record(descriptor, *arguments):
        assert arguments == (0, 0, os.POSIX_FADV_DONTNEED)
        sizes_mib.append(os.fstat(descriptor).st_size >> 20)
        advise(descriptor, *arguments)

    monkeypatch.setattr(os, "posix_fadvise", record)
    with BackupWriter(path, force=False) as writer:
        writer.begin("c0ffee", 4, "", "")
        writer.begin_group(BackupPoint("s0", (KeyRange(),), 1, 1, ""))
        for number in range(20):
            writer.page([(b"%02d" % number, bytes(1 << 20), 0)])
        writer.end_group()
        writer.finish()
    assert sizes_mib == [8, 16]
    assert verify(path).pairs == 20


def test_a_full_disk_on_close_leaves_no_file(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Even without anonymous files, nothing is left behind when the final flush on close fails."""
    need_linux("/dev/full")
    monkeypatch.setattr(backup_file, "_open_unnamed", lambda directory: None)
    with pytest.raises(OSError, match="No space left"), BackupWriter(path, force=False) as writer:
        full = os.open("/dev/full", os.O_WRONLY)
        os.dup2(full, writer._file.fileno())
        os.close(full)
    assert os.listdir(path.parent) == []


def test_a_file_name_may_have_255_bytes_that_are_not_utf8(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    need_linux("file names that are not UTF-8")
    path = path.with_name(os.fsdecode(b"\xe9" * 255))
    written = write(path)
    assert verify(path) == written
    with io.TextIOWrapper(io.BytesIO(), encoding="utf-8") as out:
        monkeypatch.setattr(sys, "stdout", out)
        assert console.say(path.name[:2])
        assert out.buffer.getvalue() == rb"\udce9\udce9" + b"\n"  # type: ignore[attr-defined]


def test_the_first_gap_or_overlap_in_ranges_is_found() -> None:
    for ranges, gap in (
        ([KeyRange()], None),
        ([KeyRange(b"k", None), KeyRange(b"", b"k")], None),
        ([], b""),
        ([KeyRange(b"a", None)], b""),
        ([KeyRange(b"", b"k")], b"k"),
        ([KeyRange(b"", b"k"), KeyRange(b"l", None)], b"k"),
        ([KeyRange(b"", b"k"), KeyRange(b"j", None)], b"j"),
        ([KeyRange(), KeyRange(b"j", None)], b"j"),
    ):
        assert gap_in(ranges) == gap, ranges


def test_check_summarises_a_sound_backup_and_explains_a_damaged_one(
    path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write(path)
    assert check_backup(path) == 0
    said = capsys.readouterr().out.splitlines()
    assert said[0] == "backup  of cluster c0ffee, begun at 2026-01-02T03:04:05.000+00:00 with MadKV 0.1.0"
    assert said[1] == f"s0      3 pairs, 2.0 KiB, as of entry 17 of term 3, at {LOW.time}"
    assert said[3] == "note    an earlier version took part: each partition is as of its own moment"
    assert said[-1] == f"{path}: sound"
    assert check_backup(path, as_json=True) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["sound"], found["pairs"], [each["pairs"] for each in found["groups"]]) == (True, 5, [3, 2])
    assert found["groups"][1]["ranges"] == [["k", "\xff"], ["\xff", None]]

    path.write_bytes(path.read_bytes()[:-1])
    assert check_backup(path) == 1
    assert "is damaged after byte" in capsys.readouterr().out
    assert check_backup(path, as_json=True) == 1
    assert json.loads(capsys.readouterr().out)["sound"] is False

    whole = path.read_bytes()
    as_text = "was copied as text, which changed its bytes: copy the backup again, in binary mode"
    for content, why in (
        (b"hello", "is not a backup of MadKV"),
        (bytes(100), "is not a backup of MadKV"),
        (b"MadKV backup 9\n", "is a backup of another version"),
        (whole.replace(b"\n", b"\r\n"), as_text),
        (b"\xef\xbb\xbf" + whole, as_text),
        (whole.decode("latin-1").encode("utf-16"), as_text),
        (gzip.compress(whole), "is compressed: decompress it first"),
    ):
        path.write_bytes(content)
        assert check_backup(path) == 2
        said = capsys.readouterr()
        assert (said.out, len(said.err.splitlines())) == ("", 1) and why in said.err
