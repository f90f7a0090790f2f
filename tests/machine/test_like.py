"""`madkv start --like`: split keys from a backup."""

import json
from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest
from twisted.internet.defer import Deferred, succeed

from madkv import cli
from madkv.client.blocking import BlockingClient
from madkv.errors import InvalidArgument, Rejected
from madkv.machine import backup_splits
from madkv.machine.command_line import request_of
from madkv.machine.options import StartOptions
from madkv.model.ranges import RESTORING_PREFIX, KeyRange
from madkv.model.settings import Settings
from madkv.operate.backups.backup_file import BackupPoint, BackupWriter
from tests.processes import Process, madkv, madkv_command, madkv_refusal
from tools.harness.ports import free_port_range

PAGE_KEYS = 37
ONE_GROUP = ((KeyRange(b"", None),),)


def write_backup(path: Path, keys: Sequence[bytes], groups: Sequence[tuple[KeyRange, ...]] = ONE_GROUP) -> Path:
    with BackupWriter(path, force=True) as writer:
        writer.begin("c", 1, "2026-01-01T00:00:00+00:00", "0")
        for number, ranges in enumerate(groups):
            writer.begin_group(BackupPoint(f"s{number}", ranges, 1, 1, "2026-01-01T00:00:00+00:00"))
            owned = [(key, b"v", 0) for key in sorted(keys) if any(key in each for each in ranges)]
            for at in range(0, len(owned), PAGE_KEYS):
                writer.page(owned[at : at + PAGE_KEYS])
            writer.end_group()
        writer.finish()
    return path


def splits_like(path: Path, partitions: int) -> tuple[bytes, ...]:
    results: list[object] = []
    Deferred.fromCoroutine(backup_splits.splits_like(path, partitions, lambda: succeed(None))).addBoth(results.append)
    if not isinstance(splits := results[0], tuple):
        splits.raiseException()  # type: ignore[attr-defined]
    assert isinstance(splits, tuple)
    Settings.of_machine(("kv0", 1), partitions, splits)  # checks their number and order
    return splits


def test_a_sample_divides_interleaved_groups_equally(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_splits, "SAMPLE_KEYS_MAX", 256)
    keys = [b"jobs/%05d" % number for number in range(6000)]
    first, second = keys[500], keys[4000]
    groups = (KeyRange(first, second),), (KeyRange(b"", first), KeyRange(second, None))
    splits = splits_like(write_backup(tmp_path / "b", keys, groups), 6)
    shares = Counter(bisect_right(splits, key) for key in keys)
    error_max = 2 * len(groups) * len(keys) // 128
    assert all(abs(shares[partition] - 1000) <= error_max for partition in range(6)), shares
    assert len(set(shares.values())) > 1, "all keys were kept in memory"


@pytest.mark.parametrize(
    ("keys", "splits"),
    [
        (["a", "ab", "abc"], ["ab", "abc"]),
        (["mail/ann@example.org", "mail/bob@example.org"], ["mail/b"]),
        (["città/è1", "città/é2"], ["città/é"]),
        (["a", "東京"], ["東"]),
    ],
)
def test_splits_are_short_whole_characters(tmp_path: Path, keys: list[str], splits: list[str]) -> None:
    path = write_backup(tmp_path / "b", [key.encode() for key in keys])
    assert [split.decode() for split in splits_like(path, len(keys))] == splits


@pytest.mark.parametrize("count", [0, 2])
def test_fewer_keys_than_partitions_are_refused(tmp_path: Path, count: int) -> None:
    with pytest.raises(Rejected, match=f"has {count} keys, too few for 3 partitions"):
        splits_like(write_backup(tmp_path / "b", [b"a", b"b"][:count]), 3)


def test_no_split_divides_the_markers_of_a_restore(tmp_path: Path) -> None:
    markers = [RESTORING_PREFIX + b".%d" % number for number in range(4)]
    assert splits_like(write_backup(tmp_path / "b", [b"\0\0", *markers, b"z"]), 2) == (b"z",)


@pytest.mark.parametrize(
    ("words", "message"), [([], "requires --partitions"), (["--partitions", "2", "--splits", "m"], "replaces --splits")]
)
def test_invalid_options_are_refused(words: list[str], message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        request_of(StartOptions.of(cli._parser().parse_args(["start", "--like", "b", *words])), None)


@pytest.mark.slow
def test_a_store_is_created_like_a_backup_and_restarts_without_it(tmp_path: Path) -> None:
    # These keys sort before the marker of a restore, which therefore lands in the last partition.
    keys = [number.to_bytes(4, "big") for number in range(100)]
    path, address = write_backup(tmp_path / "b", keys), f"127.0.0.1:{free_port_range(3)}"
    words = "start", address, "--dir", tmp_path / "store", "--partitions", "2", "--like", path
    whole = path.read_bytes()
    path.write_bytes(whole[:-1])
    assert "is damaged" in madkv_refusal(1, *words)
    assert not (tmp_path / "store").exists()
    path.write_bytes(whole)
    with Process(madkv_command(*words)) as machine:
        machine.wait_for("new cluster")
        assert madkv("restore", path, "--managers", address).returncode == 0
        rows = [line.split() for line in madkv("status", "--managers", address).stdout.splitlines()]
        assert [row[:4] for row in rows[1:3]] == [[group, "127.0.0.1", "127.0.0.1", "50"] for group in ("s0", "s1")]
        assert madkv("status", "--nodes", "--managers", address).stdout.startswith("node ")
        assert len(json.loads(madkv("status", "--json", "--managers", address).stdout)["partitions"]) == 2
        assert machine.stop() == 0
    path.unlink()
    with Process(madkv_command(*words)) as machine, BlockingClient(address) as client:
        machine.wait_for("serving on")
        assert client.get(keys[-1]) == b"v"
