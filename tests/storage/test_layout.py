"""A directory records a format level before any data of that level is written, so older versions never see any."""

import errno
import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

from twisted.trial.unittest import SynchronousTestCase

from madkv.levels import LEVEL_KEY, encode_level
from madkv.raft.messages import Entry, EntryKind
from madkv.state.operations import RaiseLevel, encode
from madkv.storage.batch import Batch
from madkv.storage.data_file import DataFile
from madkv.storage.directory import directory as directories
from madkv.storage.directory.directory import IDENTITY_FILE
from madkv.storage.records import DiskFull, StoreFailed
from tools.fixtures.stores import commit, entries, fresh_path, install, log_of, opened, pieces_of

RAISING = Entry(3, 1, EntryKind.LEVEL, encode(0, RaiseLevel(2)))


class LayoutTest(SynchronousTestCase):
    def setUp(self) -> None:
        self.path = Path(fresh_path(self))
        self.store = opened(str(self.path))
        self.addCleanup(lambda: self.store.close())
        commit(self.store, Batch(entries=entries(1, 2)))
        self.layouts: list[int] = []
        """The layout at the start of each commit."""
        begin: Any = DataFile.commit

        def watched(file: DataFile, *arguments: int) -> Any:
            self.layouts.append(self.layout())
            return begin(file, *arguments)

        self.patch(DataFile, "commit", watched)

    def layout(self) -> int:
        file = self.path / IDENTITY_FILE
        return int(json.loads(file.read_text())["layout"]) if file.exists() else 0

    def reopen(self) -> None:
        self.store.close()
        self.store = opened(str(self.path))

    def test_the_layout_is_raised_before_the_entry_is_written(self) -> None:
        commit(self.store, Batch(entries=(RAISING, *entries(4, 5))))
        commit(self.store, Batch(entries=entries(6, 6)))
        self.assertEqual(self.layouts, [2, 2])
        self.reopen()
        self.assertEqual(log_of(self.store)[2], RAISING)

    def test_without_such_an_entry_nothing_changes(self) -> None:
        before = (self.path / IDENTITY_FILE).read_bytes()
        commit(self.store, Batch(entries=entries(3, 9), applied_index=5))
        self.reopen()
        self.assertEqual((self.path / IDENTITY_FILE).read_bytes(), before)
        self.assertEqual(self.store._meta_table._get(self.store._read(), b"identity"), before, "written together")

    def test_the_store_opens_after_a_power_loss_between_layout_and_entry(self) -> None:
        """The layout is raised but the entry is lost. The group may continue without it, and the store still opens."""
        self.store._raise_layout(2)
        self.reopen()
        self.assertEqual((self.layout(), self.store.last_index), (2, 2))
        commit(self.store, Batch(entries=entries(3, 4)))

    def test_a_snapshot_of_a_newer_level_raises_the_layout(self) -> None:
        sessions = {LEVEL_KEY: encode_level(2)}
        commit(self.store, Batch(entries=(RAISING,), sessions=sessions, applied_index=3))
        reader = self.store.open_snapshot()
        head = reader.head
        self.assertEqual(head.level, 2)
        chunks = pieces_of(reader)
        self.store.close()
        self.path = Path(fresh_path(self))
        self.store = opened(str(self.path))
        self.layouts.clear()
        install(self.store, head, chunks)
        self.assertEqual(self.layouts, [1, 2], "an old version would discard a staged snapshot")
        self.reopen()
        self.assertEqual(self.store.sessions(), list(sessions.items()))

    def test_a_snapshot_of_a_level_1_store_has_level_1(self) -> None:
        commit(self.store, Batch(entries=entries(3, 3), applied_index=3))
        reader = self.store.open_snapshot()
        self.assertEqual(reader.head.level, 1)
        reader.close()

    def test_the_commit_can_be_retried_after_a_full_disk(self) -> None:
        full = OSError(errno.ENOSPC, "No space left on device")
        with patch.object(directories, "write_durably", side_effect=full):
            error = self.assertRaises(DiskFull, self.store.write, Batch(entries=(RAISING,)))
        self.assertIn("No space left on device", str(error))
        self.assertEqual((self.layout(), self.store.last_index), (1, 2))
        commit(self.store, Batch(entries=(RAISING,)))
        self.assertEqual((self.layout(), self.store.last_index), (2, 3))

    def test_a_disk_error_fails_before_anything_is_written(self) -> None:
        with patch.object(directories, "write_durably", side_effect=OSError(errno.EIO, "Input/output error")):
            error = self.assertRaises(StoreFailed, self.store.write, Batch(entries=(RAISING,)))
        self.assertIn("Input/output error", str(error))
        self.assertRaises(StoreFailed, self.store.write, Batch(entries=entries(3, 3)))
        self.reopen()
        self.assertEqual((self.layout(), self.store.last_index), (1, 2))
