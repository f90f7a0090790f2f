"""`madkv compact` shrinks a store without changing its content, whatever interrupts it."""

import errno
import os
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from madkv.limits import MIB
from madkv.operate.check import examine
from madkv.operate.compact import COMPACTED, INCOMPLETE, REFUSED, compact
from madkv.raft.messages import HardState
from madkv.storage.batch import Batch
from madkv.storage.data_file import SMALL_FILES_BYTES
from madkv.storage.directory.directory import (
    COMPACTING_FILE,
    DATA_FILE,
    READERS_FILE,
    Directory,
    WrongDirectory,
    locked_for_reading,
)
from madkv.storage.durable import DurableStorage
from madkv.storage.offline import compaction
from madkv.storage.room import MANAGER_RESERVE_BYTES_MIN, RESERVE_BYTES_MIN
from tests.needs import need
from tools.fixtures.stores import DISK, commit, configuration, entry


def open_node(path: Path) -> DurableStorage:
    return DurableStorage(Directory(path, "c", path.name, DISK), configuration(1), sync=False)


def emptied(path: Path) -> Path:
    """Create a store that had 4 MB of pairs and has 4 MB of log. Ten pairs and one unflushed entry remain."""
    keys = [b"%05d" % number for number in range(4000)]
    with closing(open_node(path)) as store:
        log = tuple(entry(index, payload=bytes(4000)) for index in range(1, 1001))
        commit(store, Batch(HardState(3), log, pairs=dict.fromkeys(keys, bytes(1000)), applied_index=998))
        commit(store, Batch(pairs=dict.fromkeys(keys[10:]), applied_index=999))
    return path


def content(path: Path) -> tuple[Any, ...]:
    with closing(open_node(path)) as store:
        unflushed = store.entries(store.applied_index + 1, store.last_index, MIB)
        return store.identity, store.hard_state, store.applied_index, unflushed, list(store.walk())


@pytest.mark.gate
def test_every_node_of_a_machine_shrinks_and_keeps_its_content(tmp_path: Path) -> None:
    nodes = [emptied(tmp_path / name) for name in ("m.0", "s0.0", "s1.0")]
    before = list(map(content, nodes))
    (nodes[0] / DATA_FILE).chmod(0o640)
    assert compact(tmp_path) == COMPACTED
    for node, reserve in zip(nodes, (MANAGER_RESERVE_BYTES_MIN, RESERVE_BYTES_MIN, RESERVE_BYTES_MIN), strict=True):
        with closing(open_node(node)) as store:
            assert store.file.used_bytes < MIB
        assert reserve < compaction.disk_bytes(node) <= reserve * 3 // 2 + MIB
    assert (nodes[0] / DATA_FILE).stat().st_mode & 0o777 == 0o640
    assert [examine(node, lambda *_: None).damage for node in nodes] == [{}] * 3
    assert list(map(content, nodes)) == before


def test_root_leaves_a_missing_lock_file_to_the_owner_of_the_data(tmp_path: Path) -> None:
    need("root")
    open_node(node := tmp_path / "s0.0").close()
    (node / READERS_FILE).unlink()
    for path in node.iterdir():
        os.chown(path, 54_321, 54_322)
    assert compact(node) == COMPACTED
    assert (node / READERS_FILE).exists()
    assert {(path.stat().st_uid, path.stat().st_gid) for path in node.iterdir()} == {(54_321, 54_322)}


def test_nothing_changes_while_any_node_is_in_use(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    manager, server = emptied(tmp_path / "m.0"), emptied(tmp_path / "s0.0")
    with closing(open_node(server)):
        assert compact(tmp_path) == compact(server) == REFUSED
    assert "is in use" in capsys.readouterr().err
    assert min(map(compaction.disk_bytes, (manager, server))) > 8_000_000


def test_other_paths_are_refused_and_not_created(tmp_path: Path) -> None:
    assert compact(tmp_path) == compact(tmp_path / "missing") == REFUSED
    assert not os.listdir(tmp_path)


def test_it_checks_for_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    node = emptied(tmp_path / "s0.0")
    monkeypatch.setattr("madkv.storage.data_file.free_bytes", lambda path: 0)
    assert compact(node) == INCOMPLETE
    assert "MiB: free some space" in capsys.readouterr().err


def test_an_emptied_store_without_a_reserve_fits_into_the_space_for_small_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = emptied(tmp_path / "s0.0")
    before = content(node)
    monkeypatch.setattr("madkv.storage.data_file.free_bytes", lambda path: SMALL_FILES_BYTES)
    assert compact(node) == COMPACTED
    assert compaction.disk_bytes(node) <= SMALL_FILES_BYTES and content(node) == before


@pytest.mark.parametrize("error", [OSError(errno.EIO, "I/O error"), KeyboardInterrupt()])
def test_a_reserve_that_was_released_for_a_failed_copy_is_restored(
    error: BaseException, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = emptied(tmp_path / "s0.0")
    with closing(open_node(node)) as store:
        store.keep_allocated(RESERVE_BYTES_MIN)
        store.allocate()
    before = compaction.disk_bytes(node)

    def fail(*_: object) -> None:
        assert compaction.disk_bytes(node) < before - RESERVE_BYTES_MIN // 2
        raise error

    monkeypatch.setattr("madkv.storage.data_file.DataFile.free_bytes", 0)
    monkeypatch.setattr(compaction, "_copy", fail)
    with suppress(KeyboardInterrupt):
        assert compact(node) == INCOMPLETE
    assert compaction.disk_bytes(node) >= before


def test_it_warns_if_the_reserve_does_not_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    node = emptied(tmp_path / "s0.0")
    monkeypatch.setattr("madkv.storage.data_file.free_bytes", lambda path: 2 * MIB)
    assert compact(node) == COMPACTED
    assert "no room for its whole reserve" in capsys.readouterr().err


def intercept(monkeypatch: pytest.MonkeyPatch, before: Callable[[str], None]) -> None:
    """Call `before` ahead of each step that changes the directory."""

    def wrap(owner: Any, name: str) -> None:
        step = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: (before(name), step(*arguments))[1])

    for owner, name in (compaction, "_copy"), (compaction, "sync"), (os, "replace"), (compaction, "sync_directory"):
        wrap(owner, name)


def test_the_copy_is_complete_and_durable_before_it_replaces_the_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = emptied(tmp_path / "s0.0")
    steps: list[tuple[str, int]] = []

    def note(name: str) -> None:
        with pytest.raises(WrongDirectory, match="in use"), locked_for_reading(node):
            pass
        steps.append((name, (node / (DATA_FILE if name == "sync_directory" else COMPACTING_FILE)).stat().st_size))

    intercept(monkeypatch, note)
    assert compact(node) == COMPACTED
    with closing(open_node(node)) as store:
        size = store.file.used_bytes
    assert steps == [("_copy", 0), ("sync", size), ("replace", size), ("sync_directory", size)]


@pytest.mark.parametrize("step", ["_copy", "sync", "replace", "sync_directory"])
def test_a_crash_at_any_step_loses_nothing(step: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = emptied(tmp_path / "s0.0")
    before = content(node)
    if not (child := os.fork()):
        try:
            intercept(monkeypatch, lambda name: os._exit(9) if name == step else None)
            compact(node)
        finally:
            os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 9
    assert content(node) == before
    assert not (node / COMPACTING_FILE).exists()
    assert compact(node) == COMPACTED


def test_a_node_is_compacted_in_the_space_that_compacting_a_later_one_frees(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes = [tmp_path / "s0.0", emptied(tmp_path / "s1.0")]
    with closing(open_node(nodes[0])) as store:
        commit(store, Batch(HardState(1), (entry(1),), pairs={b"k": bytes(MIB), b"l": bytes(MIB)}, applied_index=1))
    capacity = sum(map(compaction.disk_bytes, nodes)) + MIB
    monkeypatch.setattr(
        "madkv.storage.data_file.free_bytes", lambda _: capacity - sum(map(compaction.disk_bytes, nodes))
    )
    monkeypatch.setattr(compaction, "restore_reserve", lambda store: True)  # It would dwarf these small stores.
    assert compact(tmp_path) == COMPACTED
