"""A directory records a format level before any data of that level is written, so older versions never see any."""

import errno
import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import attrs
from twisted.trial.unittest import SynchronousTestCase

from madkv import levels
from madkv.levels import FLOOR, LATEST, LEVEL_KEY, encode_level
from madkv.raft.messages import Entry, EntryKind
from madkv.state.operations import RaiseLevel, encode
from madkv.storage.batch import Batch
from madkv.storage.data_file import DataFile
from madkv.storage.directory import directory as directories
from madkv.storage.directory.directory import IDENTITY_FILE
from madkv.storage.records import DiskFull, StoreFailed
from tools.fixtures.stores import commit, entries, fresh_path, install, log_of, opened, pieces_of

RAISING = Entry(3, 1, EntryKind.LEVEL, encode(0, RaiseLevel(FLOOR)))
OLD = FLOOR - 1
NEXT = LATEST + 1


class LayoutTest(SynchronousTestCase):
    """Each test begins with a directory that an older version has written."""

    def setUp(self) -> None:
        self.path = Path(fresh_path(self))
        self.store = opened(str(self.path))
        self.addCleanup(lambda: self.store.close())
        commit(self.store, Batch(entries=entries(1, 2), applied_index=1))
        self.make_old()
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

    def make_old(self) -> None:
        self.store.close()
        (self.path / IDENTITY_FILE).write_text(attrs.evolve(self.store.identity, layout=OLD).to_json())
        self.store = opened(str(self.path))

    def support_the_next_level(self) -> None:
        self.patch(levels, "LATEST", NEXT)
        self.patch(directories, "LATEST", NEXT)

    def install_elsewhere(self) -> None:
        """Continue with another old directory, after installing this store's snapshot there."""
        reader = self.store.open_snapshot()
        head, chunks = reader.head, pieces_of(reader)
        self.store.close()
        self.path = Path(fresh_path(self))
        self.store = opened(str(self.path))
        self.make_old()
        self.layouts.clear()
        install(self.store, head, chunks)
        self.reopen()

    def test_opening_changes_nothing(self) -> None:
        before = (self.path / IDENTITY_FILE).read_bytes()
        self.reopen()
        self.assertEqual((self.layout(), (self.path / IDENTITY_FILE).read_bytes()), (OLD, before))

    def test_the_layout_is_raised_to_the_floor_before_the_first_write(self) -> None:
        commit(self.store, Batch(entries=entries(3, 3)))
        self.assertEqual(self.layouts, [FLOOR])

    def test_the_layout_is_raised_before_the_entry_is_written(self) -> None:
        self.support_the_next_level()
        raising = Entry(4, 1, EntryKind.LEVEL, encode(0, RaiseLevel(NEXT)))
        for batch in (entries(3, 3), (raising, *entries(5, 5)), entries(6, 6)):
            commit(self.store, Batch(entries=batch))
        self.assertEqual(self.layouts, [FLOOR, NEXT, NEXT])
        self.reopen()
        self.assertEqual(log_of(self.store)[3], raising)

    def test_the_store_opens_after_a_power_loss_between_layout_and_entry(self) -> None:
        """The layout is raised but the entry is lost. The group may continue without it, and the store still opens."""
        self.store._raise_layout(FLOOR)
        self.reopen()
        self.assertEqual((self.layout(), self.store.last_index), (FLOOR, 2))
        commit(self.store, Batch(entries=entries(3, 4)))

    def test_a_snapshot_of_a_newer_level_raises_the_layout(self) -> None:
        self.support_the_next_level()
        sessions = {LEVEL_KEY: encode_level(NEXT)}
        commit(self.store, Batch(sessions=sessions, applied_index=2))
        self.install_elsewhere()
        self.assertEqual(self.layouts, [NEXT, NEXT])
        self.assertEqual(self.store.sessions(), list(sessions.items()))

    def test_the_layout_is_raised_to_the_floor_before_the_first_chunk_of_a_level_1_store(self) -> None:
        self.install_elsewhere()
        self.assertEqual(self.layouts, [FLOOR, FLOOR])

    def test_the_commit_can_be_retried_after_a_full_disk(self) -> None:
        full = OSError(errno.ENOSPC, "No space left on device")
        with patch.object(directories, "write_durably", side_effect=full):
            error = self.assertRaises(DiskFull, self.store.write, Batch(entries=(RAISING,)))
        self.assertIn("No space left on device", str(error))
        self.assertEqual((self.layout(), self.store.last_index), (OLD, 2))
        commit(self.store, Batch(entries=(RAISING,)))
        self.assertEqual((self.layout(), self.store.last_index), (FLOOR, 3))

    def test_a_disk_error_fails_before_anything_is_written(self) -> None:
        with patch.object(directories, "write_durably", side_effect=OSError(errno.EIO, "Input/output error")):
            error = self.assertRaises(StoreFailed, self.store.write, Batch(entries=(RAISING,)))
        self.assertIn("Input/output error", str(error))
        self.assertEqual(self.layout(), OLD)
        self.assertRaises(StoreFailed, self.store.write, Batch(entries=entries(3, 3)))
        self.reopen()
        self.assertEqual(self.store.last_index, 2)
