"""An unsuitable directory is rejected with a clear one-line error, and left unchanged."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from shutil import copytree
from unittest import mock

import pytest
from twisted.trial.unittest import SynchronousTestCase

from madkv.levels import LATEST
from madkv.storage.batch import Batch
from madkv.storage.directory import directory as directory_module
from madkv.storage.directory.directory import (
    CREATING_FILE,
    DATA_FILE,
    IDENTITY_FILE,
    Directory,
    Identity,
    WrongDirectory,
)
from madkv.storage.records import Damaged
from tests.needs import need_linux
from tools.fixtures.stores import DISK, commit, entries, fresh_path, opened


class Crash(BaseException):
    """Simulates the death of the process."""


class DirectoryCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.path = Path(fresh_path(self))

    def make(self) -> None:
        store = opened(self.path)
        commit(store, Batch(entries=entries(1, 3), pairs={b"a": b"1"}, applied_index=2))
        store.close()

    def assertRefused(self, error: type[Exception], line: str) -> None:
        message = str(self.assertRaises(error, opened, self.path, disk=b"n" * 16))
        self.assertIn(line, message)
        self.assertNotIn("\n", message)

    def assertGood(self) -> None:
        store = opened(self.path)
        self.assertEqual((store.last_index, store.get(b"a")), (3, b"1"))
        store.close()


class IdentityTest(DirectoryCase):
    def test_the_disk_id_is_generated_once(self) -> None:
        self.make()
        again = Directory(self.path, "c", "n", b"another disk id!")
        self.assertEqual((again.identity, again.is_new), (Identity("c", "n", DISK), False))
        again.close()

    def test_another_cluster_or_node_is_rejected(self) -> None:
        self.make()
        for cluster, node in (("d", "n"), ("c", "m")):
            refused = self.assertRaises(WrongDirectory, Directory, self.path, cluster, node, DISK)
            self.assertIn(f"belongs to node n of cluster c, not to node {node} of cluster {cluster}", str(refused))
        self.assertGood()

    def test_a_malformed_identity_is_rejected(self) -> None:
        self.make()
        good = json.loads((self.path / IDENTITY_FILE).read_text())
        changes = [{"disk": "x"}, {"disk": 1}, {"disk": "00"}, {"cluster": ["c"]}, {"node": 1}, {"node": "\ud800"}]
        texts = ["", "{", "[]", "{}", "\0\xff", "[" * 100_000, *(json.dumps(good | change) for change in changes)]
        for wrong in texts:
            (self.path / IDENTITY_FILE).write_text(wrong)
            self.assertRefused(WrongDirectory, "IDENTITY cannot be read: the directory is damaged")
        (self.path / IDENTITY_FILE).write_text(json.dumps({"layout": LATEST + 1}))
        self.assertRefused(
            WrongDirectory, f"has layout {LATEST + 1}; this version of MadKV knows layouts up to {LATEST}"
        )

    def test_a_flipped_bit_in_the_disk_id_does_not_make_it_another_member(self) -> None:
        self.make()
        file = self.path / IDENTITY_FILE
        file.write_text(file.read_text().replace("000102", "000103"))
        self.assertRefused(Damaged, "does not belong to this directory: it was created with a different IDENTITY")

    def test_a_file_or_a_foreign_directory_is_rejected(self) -> None:
        self.path.write_text("a file")
        self.assertRefused(WrongDirectory, f"cannot use the directory {self.path}: it is a file")
        self.path.unlink()
        self.path.mkdir()
        (self.path / "thesis.tex").write_text("years of work")
        self.assertRefused(WrongDirectory, "holds thesis.tex but no IDENTITY: it is not a MadKV directory")
        self.assertEqual((self.path / "thesis.tex").read_text(), "years of work")


class ClusterTest(DirectoryCase):
    """A node may learn its cluster only after it has announced its disk id."""

    def test_the_disk_id_survives_a_crash_during_creation(self) -> None:
        for new_disk in (DISK, b"another disk id!"):
            directory = Directory(self.path, None, "n", new_disk)
            self.assertEqual((directory.identity, directory.is_new), (Identity("", "n", DISK), True))
            directory.close()

    def test_a_partly_written_disk_id_is_replaced(self) -> None:
        self.path.mkdir()
        for half in ("", DISK.hex()[:20], DISK.hex(), "no hexadecimal digits\n"):
            (self.path / CREATING_FILE).write_text(half)
            directory = Directory(self.path, None, "n", b"another disk id!")
            self.assertEqual(directory.identity.disk, b"another disk id!", half)
            directory.close()

    def test_a_new_directory_joins_a_cluster_once(self) -> None:
        directory = Directory(self.path, None, "n", DISK)
        directory.join("c")
        refused = self.assertRaises(WrongDirectory, directory.join, "d")
        self.assertIn("belongs to node n of cluster c, not to node n of cluster d", str(refused))
        directory.made()
        directory.close()
        again = Directory(self.path, None, "n", b"another disk id!")
        self.assertEqual((again.identity, again.is_new), (Identity("c", "n", DISK), False))
        self.assertRaises(WrongDirectory, again.join, "d")
        again.join("c")
        again.close()


class DamageTest(DirectoryCase):
    @pytest.mark.gate
    def test_missing_empty_or_truncated_files_are_rejected(self) -> None:
        self.make()
        data = self.path / DATA_FILE
        whole = data.read_bytes()[: 40 * 4096]
        for size, line in (
            (0, "data.mdb is missing or empty: this replica's data is gone"),
            (100, "data.mdb cannot be opened"),
            (4096, "data.mdb cannot be opened"),
            (5000, "data.mdb is truncated: it should have at least"),
            (2 * 4096, "data.mdb is truncated: it should have at least"),
            (5 * 4096, "data.mdb is truncated: it should have at least"),
        ):
            data.write_bytes(whole[:size])
            self.assertRefused(Damaged, line)
            self.assertEqual(data.stat().st_size, size, "nothing was changed")
        data.write_bytes(b"not LMDB's" * 10_000)
        self.assertRefused(Damaged, "data.mdb cannot be opened")
        data.unlink()
        self.assertRefused(Damaged, "data.mdb is missing or empty")
        self.assertFalse(data.exists())
        data.write_bytes(whole)
        (self.path / "lock.mdb").unlink()
        self.assertGood()
        (self.path / IDENTITY_FILE).unlink()
        self.assertRefused(
            WrongDirectory, "holds data.mdb but no IDENTITY: it is not a MadKV directory, or files are missing"
        )

    @pytest.mark.gate
    def test_another_replicas_data_is_rejected(self) -> None:
        self.make()
        other = Path(fresh_path(self))
        opened(other, disk=b"o" * 16).close()
        (self.path / DATA_FILE).write_bytes((other / DATA_FILE).read_bytes()[: 40 * 4096])
        self.assertRefused(Damaged, "it was created with a different IDENTITY")

    def test_another_programs_data_is_rejected(self) -> None:
        import lmdb

        self.make()
        foreign = fresh_path(self)
        with lmdb.open(foreign, lib_version=0) as env, env.begin(write=True) as txn:
            txn.put(b"their", b"data")
        (self.path / DATA_FILE).write_bytes(Path(foreign, DATA_FILE).read_bytes())
        self.assertRefused(Damaged, "lacks MadKV's tables, so MadKV did not create it")

    def test_a_full_disk_is_reported(self) -> None:
        with mock.patch.object(directory_module, "sync", side_effect=OSError(28, "No space left on device")):
            self.assertRefused(WrongDirectory, "No space left on device")


class CreationTest(DirectoryCase):
    def test_interrupted_creation_is_repeated(self) -> None:
        """Crash before each step that renames, creates or syncs. The result must open as either new or complete."""
        step = finished = 0
        while not finished:
            step += 1
            left, path = [step], Path(fresh_path(self))

            def crashing(real: Callable[..., object], left: list[int] = left) -> Callable[..., object]:
                def call(*arguments: object, **named: object) -> object:
                    left[0] -= 1
                    if left[0] == 0:
                        raise Crash
                    return real(*arguments, **named)

                return call

            names = [(directory_module, "sync"), (os, "replace"), (Path, "touch"), (Path, "unlink"), (Path, "mkdir")]
            patches = [mock.patch.object(where, name, crashing(getattr(where, name))) for where, name in names]
            for patch in patches:
                patch.start()
            try:
                opened(path).close()
                finished = step
            except Crash:
                pass
            finally:
                for patch in patches:
                    patch.stop()
            before = {file.name for file in path.iterdir()} if path.exists() else set()
            is_drawn = CREATING_FILE in before and (path / CREATING_FILE).read_text() == f"{DISK.hex()}\n"
            disk = b"second disk id.."
            store = opened(path, disk=disk)
            made_before = IDENTITY_FILE in before
            self.assertEqual(store._directory.identity.disk, DISK if made_before or is_drawn else disk, (step, before))
            self.assertEqual((store.last_index, store.configurations[0][0]), (0, 0))
            store.close()
            names_left = {file.name for file in path.iterdir()}
            self.assertEqual(names_left, {IDENTITY_FILE, DATA_FILE, "lock.mdb"})
        self.assertGreater(finished, 6)

    def test_a_freshly_formatted_file_system_is_accepted(self) -> None:
        """The lost+found directory belongs to the file system, and must not be removed."""
        (self.path / "lost+found").mkdir(parents=True)
        self.make()
        self.assertGood()
        (self.path / IDENTITY_FILE).rename(self.path / "IDENTITY.new")
        (self.path / CREATING_FILE).touch()
        opened(self.path).close()
        self.assertTrue((self.path / "lost+found").is_dir())

    def test_an_incomplete_directory_is_cleared(self) -> None:
        self.make()
        (self.path / IDENTITY_FILE).rename(self.path / "IDENTITY.new")
        (self.path / CREATING_FILE).touch()
        store = opened(self.path)
        self.assertEqual(store.last_index, 0)
        store.close()

    def test_new_directories_are_synced(self) -> None:
        need_linux("/proc")
        synced = []
        real = os.fsync

        def fsync(number: int) -> None:
            synced.append(os.readlink(f"/proc/self/fd/{number}"))
            real(number)

        self.path.mkdir()
        with mock.patch.object(os, "fsync", fsync):
            opened(self.path / "deep" / "er").close()
        root = str(self.path.resolve())
        self.assertIn(root, synced)
        self.assertIn(f"{root}/deep", synced)


HOLDER = """
import sys
from pathlib import Path
from madkv.storage.directory.directory import Directory
Directory(Path(sys.argv[1]), "c", "n", bytes(16))
print("held", flush=True)
sys.stdin.read()
"""


def in_use_by(pid: int) -> str:
    """Only Linux tells which process holds a lock."""
    return f"is in use by process {pid} (" if sys.platform == "linux" else "is in use by another process:"


class TwoProcessesTest(DirectoryCase):
    def test_the_lock_is_exclusive_and_released_on_sigkill(self) -> None:
        self.make()
        arguments = [sys.executable, "-c", HOLDER, str(self.path)]
        with subprocess.Popen(arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
            try:
                self.assertEqual(holder.stdout.readline(), b"held\n")
                self.assertRefused(WrongDirectory, in_use_by(holder.pid))
            finally:
                holder.kill()
        self.assertGood()

    def test_the_lock_is_exclusive_within_a_process(self) -> None:
        store = opened(self.path)
        self.assertRefused(WrongDirectory, in_use_by(os.getpid()))
        store.close()

    @pytest.mark.gate
    def test_a_copy_has_its_own_lock(self) -> None:
        self.make()
        copy = Path(fresh_path(self))
        copytree(self.path, copy)
        one, other = opened(self.path), opened(copy)
        self.assertEqual(one.last_index, other.last_index)
        one.close()
        other.close()
