"""`madkv restore --with-partitions`: its plan, its estimate of disk space, and the command on real machines."""

import asyncio
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from madkv.errors import MadKVError
from madkv.limits import KIB, MIB
from madkv.model.ranges import KeyRange
from madkv.operate import spread
from madkv.operate.backups import layout
from madkv.operate.backups.backup_file import BackupPoint, BackupWriter, Summary
from madkv.operate.backups.capacity import TOMBSTONE_BYTES_MAX, Fit, Footprint
from madkv.operate.backups.restore import DONE, FAILED, NOT_STARTED, restore
from madkv.state.versions import HEAD_BYTES
from tests.operate.sample_backup import verify
from tests.operate.spread_store import PAIRS, pairs_at, run, servers_in
from tests.processes import ROOT, StoreProcess, madkv, madkv_command, patient_queries, wait_until_it_survives
from tests.waiting import wait_until
from tools.harness.cluster import Cluster

TIME = "2026-01-02T03:04:05.000+00:00"


@pytest.fixture(autouse=True)
def patient() -> Iterator[None]:
    with patient_queries():
        yield


def write_backup(path: Path, starts: Sequence[bytes], copies: int = 0) -> Path:
    with BackupWriter(path, force=False) as writer:
        writer.begin("c0ffee", 1, TIME, "", copies)
        for number, start in enumerate(starts):
            keys = KeyRange(start, min((each for each in starts if each > start), default=None))
            writer.begin_group(BackupPoint(f"s{number}", (keys,), 1, 1, TIME))
            writer.page([(key, value, 0) for key, value in PAIRS.items() if key in keys])
            writer.end_group()
        writer.finish()
    return path


def starts_at(address: str) -> list[bytes]:
    return [ranges[0][0] for ranges in layout.AdminClient(address).map.ranges()]


def shortages(sizes_mib: Sequence[int], copies: int, rooms_mib: Sequence[int]) -> list[str]:
    rooms = {f"kv{number}": mib * MIB for number, mib in enumerate(rooms_mib)}
    return Fit([Footprint(mib * MIB, mib * MIB) for mib in sizes_mib], copies, rooms).shortages()


@pytest.mark.parametrize(
    ("value_bytes", "pairs", "measured_mib"),
    [(16, 393_216, 73), (100, 361_577, 166), (1000, 206_412, 635), (1400, 29_620, 220), (100_000, 1572, 278)],
)
def test_the_estimate_is_near_the_measured_disk_space(value_bytes: int, pairs: int, measured_mib: int) -> None:
    """The measurements are of level 8, whose values had no versions, and whose reserve had no room for tombstones."""
    footprint = Footprint()
    footprint.add(16, value_bytes - HEAD_BYTES, count=pairs)
    assert 0.95 < (footprint.kept_bytes - TOMBSTONE_BYTES_MAX + footprint.log_bytes) / (measured_mib * MIB) < 1.15


def test_the_estimate_uses_the_largest_pages_of_the_machines() -> None:
    """A value of 9 KB takes three pages of 4 KiB, or one of 16 KiB. Version 0.9.0 reports no size."""
    for statuses, size_bytes in ({"a": {}, "b": None}, 12 * KIB), ({"a": {}, "b": {"page_bytes": 16 * KIB}}, 16 * KIB):
        ranges = layout._measure([b""], [(b"key", bytes(9000), 0)], layout._page_size(statuses))
        assert ranges[b""].page_bytes == size_bytes


def test_six_machines_hold_what_three_cannot() -> None:
    assert shortages([800, 800], 3, [1000] * 6) == []
    assert shortages([800, 800], 3, [1000] * 3) == [f"kv{number} lacks 890.0 MiB for s0 s1" for number in range(3)]
    assert len(shortages([800, 800], 0, [1000] * 6)) == 6, "without a limit, each machine holds everything"


def test_a_large_partition_needs_enough_large_disks() -> None:
    assert shortages([8, 800], 3, [100] * 3 + [1000] * 3) == []
    assert shortages([8, 800], 3, [100] * 4 + [9000] * 2) == ["s1 alone needs 907.0 MiB on 3 machines, and fits on 2"]
    assert shortages([800], 3, [1000]) == [], "a store with fewer machines than copies has fewer copies"


def test_the_footprints_follow_the_splits_of_both_store_and_backup() -> None:
    ranges = layout._measure(
        [b"", b"c", b"m", b"x"], [(key, b"", 0) for key in (b"a", b"m", b"n", b"x", b"y", b"z")], 4096
    )
    keys, footprints = layout._after_splits({b"": 0, b"m": 1}, [b"x", b"m", b"c"], ranges)
    assert keys == [b"x", b"c"] and [each.record_bytes // (15 + HEAD_BYTES) for each in footprints] == [1, 2, 3, 0]


def test_interleaved_partitions_become_contiguous_ones_of_similar_size() -> None:
    groups = [(KeyRange(b"", b"b"), KeyRange(b"c", b"d")), (KeyRange(b"b", b"c"), KeyRange(b"d"))]
    summary = Summary(points=[(BackupPoint("", each, 1, 1, TIME), 0, 0) for each in groups])
    ranges = layout._measure(
        [b"", b"b", b"c", b"d"], [(key, b"", 0) for key in (b"a", b"b", b"c", b"d", b"e", b"f")], 4096
    )
    assert layout._split_keys(summary, ranges, {b"": 0}) == [b"d"]
    assert layout._split_keys(summary, ranges, {b"": 0, b"b": 1, b"c": 0, b"d": 1}) == []


def test_a_store_with_the_same_interleaved_ranges_gets_only_the_later_splits() -> None:
    groups = [
        (KeyRange(b"", b"b"), KeyRange(b"c", b"d")),
        (KeyRange(b"b", b"c"), KeyRange(b"d", b"f")),
        (KeyRange(b"f"),),
    ]
    summary = Summary(points=[(BackupPoint("", each, 1, 1, TIME), 0, 0) for each in groups])
    ranges = layout._measure([b"", b"b", b"c", b"d", b"f"], [(b"%c" % key, b"", 0) for key in b"abcdef"], 4096)
    assert layout._split_keys(summary, ranges, {b"": 0, b"b": 1, b"c": 0, b"d": 1}) == [b"f"]


def test_the_load_waits_while_a_replica_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [{"moves": ["s0 to kv3"]}, {"moves": ["s0 to kv3"]}, {"moves": []}]
    monkeypatch.setattr(spread, "request", lambda admin: answers.pop(0))
    monkeypatch.setattr(layout, "POLL_SECONDS", 0)
    asyncio.run(layout.Pacer(None).wait())
    assert not answers


@pytest.mark.slow
def test_four_machines_get_the_partitions_and_copies_after_confirmation(tmp_path: Path) -> None:
    backup = write_backup(tmp_path / "backup", [b"", b"web/1", b"w"], copies=3)
    with ExitStack() as stack:
        address = stack.enter_context(StoreProcess(tmp_path / "0")).address
        for name in "123":
            stack.enter_context(StoreProcess(tmp_path / name, "--join", address))
        wait_until_it_survives(address)
        unconfirmed = madkv("restore", backup, "--with-partitions", "--address", address)
        assert unconfirmed.returncode == NOT_STARTED and "add --yes" in unconfirmed.stderr, unconfirmed
        assert "cannot be undone" in unconfirmed.stdout and "for 3 copies" in unconfirmed.stdout
        assert starts_at(address) == [b""]

        assert "restored 600 pairs" in run(address, "restore", backup, "--with-partitions", "--yes")
        assert starts_at(address) == [b"", b"web/1", b"w"] and pairs_at(address) == PAIRS

        def counts() -> list[int]:
            return sorted(len(servers_in(tmp_path / name)) for name in "0123")

        wait_until(lambda: counts() == [2, 2, 2, 3], counts, poll_seconds=0.2)
        run(address, "backup", tmp_path / "again")
        assert verify(tmp_path / "again").copies == 3


@pytest.mark.slow
def test_an_operator_restores_from_stdin_with_tls(tmp_path: Path) -> None:
    backup = write_backup(tmp_path / "backup", [b"", b"w"])
    with StoreProcess(tmp_path / "store", "--secure"):
        command = madkv_command("restore", "-", "--with-partitions", "--dir", tmp_path / "store")
        options: dict[str, Any] = {"input": backup.read_bytes(), "capture_output": True, "cwd": ROOT}
        done = subprocess.run(command, check=False, **options)
        assert done.returncode == NOT_STARTED and b"stdin has the backup" in done.stderr, done
        assert b"restored 600 pairs" in subprocess.run([*command, "--yes"], check=True, **options).stdout
        assert servers_in(tmp_path / "store") == ["s0.0", "s1.0"]


@pytest.mark.slow
def test_a_repetition_continues_and_other_split_keys_stay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def lose_contact(*_: object) -> None:
        raise MadKVError("no manager answers")

    backup = write_backup(tmp_path / "backup", [b"", b"k", b"w", b"x"])
    with StoreProcess(tmp_path / "store") as store:
        for key in "k", "m":
            run(store.address, "split", key, "--yes")
        with monkeypatch.context() as patch:
            patch.setattr(spread, "await_split", lose_contact)
            assert restore(backup, store.address, with_partitions=True, yes=True) == FAILED
        assert restore(backup, store.address, with_partitions=True, yes=True) == DONE
        assert starts_at(store.address) == [b"", b"k", b"m", b"w", b"x"] and pairs_at(store.address) == PAIRS


@pytest.mark.gate
def test_a_refused_store_is_not_changed_and_a_plain_restore_only_advises(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refusal(address: str) -> str:
        assert restore(backup, address, with_partitions=True, yes=True) == NOT_STARTED
        assert starts_at(address) == [b""]
        return capsys.readouterr().err

    backup = write_backup(tmp_path / "backup", [b"", b"w"], copies=3)
    with Cluster.local(tmp_path / "daemons", 1, 1, 1) as daemons:
        assert "only a store whose nodes all run in `madkv start`" in refusal(daemons.address)
    with StoreProcess(tmp_path / "store") as store:
        monkeypatch.setattr(layout, "_room", lambda statuses: {"kv0": 62 * MIB, "kv1": 60 * MIB})
        assert "will not fit: they need about 148.0 MiB for 2 copies" in refusal(store.address)
        assert restore(backup, store.address) == DONE and starts_at(store.address) == [b""]
        out, err = capsys.readouterr()
        assert "--with-partitions" in err and out.startswith("restored 600 pairs") and out.count("\n") == 1
        assert "not empty" in refusal(store.address)
