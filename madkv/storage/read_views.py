"""Read views: the tables as of one commit, for snapshots, backups and comparisons, which may take hours.

While a read transaction is open, LMDB reuses no page, so each commit grows the file. A view therefore reads the live
table in short steps, and relies on undo records:

1. Before a commit first changes a key that the view has yet to read, the writer saves the old record for it.
2. A step reads the live records first, and then puts the saved ones in their place. Whatever it has seen changed was
   saved before that change was committed.

A view that is opened during a commit has missed that commit's saving, and the reactor must not wait for the disk. So
the view keeps the transaction in which it was opened until that commit ends. The writer then saves from it.

A view that cannot go on raises Busy at its next step. It never makes a write fail. Installing a snapshot ends all
views.
"""

import errno
import threading
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import chain
from typing import Any

import attrs
import lmdb

from madkv.errors import Busy
from madkv.limits import KIB, MIB
from madkv.storage.checked_table import STEP_ROWS, CheckedTable, Rows, take_rows
from madkv.storage.data_file import DataFile
from madkv.storage.reader import Reader
from madkv.storage.records import Damaged, unseal, unseal_all
from madkv.storage.saved_records import ABSENT, FREE_BYTES_MIN, SavedRecords
from madkv.storage.sums import Audit, Sum, summand
from madkv.storage.trees import END
from madkv.storage.views import reading

MEMORY_BYTES_MAX = 2 * MIB
"""The saved records that all views of one store keep in memory. A machine may have many stores."""
SHARED_MEMORY_BYTES_MAX = 32 * MIB
"""A store whose disk has no room for a file may keep more, until all views of the process have this much together.

A disk stays full after keys were deleted, because a data file never shrinks.
"""
SPILL_FREE_BYTES_MIN = FREE_BYTES_MIN + 2 * SHARED_MEMORY_BYTES_MAX
"""With less free space, a file of half-empty pages would hold fewer records than the shared memory."""
FIRST_STEP_BYTES = 4 * KIB
"""A walk begins with a small step, because a snapshot takes it on the reactor thread."""
STEP_BYTES = 128 * KIB

Changes = Collection[tuple[bytes, bytes | None]]


@attrs.define(eq=False)
class _Part:
    """One table of a view."""

    table: CheckedTable
    saved: SavedRecords
    position: bytes
    """The view no longer needs the keys before this one."""
    has_changed: bool = False
    audit: Audit | None = None


@attrs.frozen
class _Step:
    """The records from a step's start to before `following`, which is END after the last step."""

    rows: Rows
    """As of the view."""
    live_rows: Rows
    live_sum: Sum | None
    following: bytes


class SharedMemory:
    """The open views of several stores, and the limit for their saved records. Each store's threads use it."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.views: set[ReadView] = set()

    @property
    def is_exhausted(self) -> bool:
        """Whether the saved records in memory exceed the limit."""
        return _memory_bytes(self.views) > self._bytes_max


_PROCESS_MEMORY = SharedMemory(SHARED_MEMORY_BYTES_MAX)


class ReadViews:
    """The open views of one store. The reactor thread opens them, and the writing thread saves records for them."""

    def __init__(self, file: DataFile, shared_memory: SharedMemory = _PROCESS_MEMORY) -> None:
        self.file = file
        self.shared_memory = shared_memory
        self.views: set[ReadView] = set()
        self._lock = threading.Lock()
        self._committing: list[tuple[CheckedTable, Changes]] = []

    @contextmanager
    def opening(self, begin: Callable[[], Reader]) -> Iterator[tuple["ReadView", Reader]]:
        """Yield a new view, and a transaction that sees the same commit. Add the view's tables within the block."""
        with self._lock, reading(self.file.path):
            txn = begin()
            view = ReadView(self, txn)
            try:
                yield view, txn
            except BaseException:
                view.close()
                raise
            self.views.add(view)
            self.shared_memory.views.add(view)
            if not self._committing:
                view.release_transaction([])

    def save(self, txn: Any, table: CheckedTable, changes: Changes) -> None:
        """Save the records that a write transaction is about to change. Call `commit_ended` after it."""
        with self._lock:
            self._committing.append((table, changes))
            views = self.views.copy()
        for view in views:
            view.save(txn, table, changes)

    def commit_ended(self) -> None:
        """Attend to the views that were opened during the last commit, whether or not it has succeeded."""
        with self._lock:
            committed = self._committing
            self._committing = []
            views = self.views.copy()
        for view in views:
            view.release_transaction(committed)

    @property
    def memory_bytes(self) -> int:
        """The size of the saved records that are in memory."""
        return _memory_bytes(self.views)

    @property
    def must_spill(self) -> bool:
        """Whether a view that has just saved records in memory must move them to a file."""
        if self.memory_bytes <= MEMORY_BYTES_MAX:
            return False
        free_bytes = self.file.free_bytes
        has_room = free_bytes is None or free_bytes >= SPILL_FREE_BYTES_MIN
        return has_room or self.shared_memory.is_exhausted

    def close_all(self, why: str) -> None:
        """End all views, with this reason for their readers."""
        for view in self.views.copy():
            view.close(why)


class ReadView:
    """Some tables as of one commit. One thread at a time may read it, which raises Busy or Damaged."""

    def __init__(self, owner: ReadViews, txn: Reader) -> None:
        self._owner = owner
        self._file = owner.file
        self.parts: list[_Part] = []
        self._first_txn: Reader | None = txn
        self._why_closed = ""
        self._lock = threading.RLock()  # for `_first_txn` and the saved records; held for one step at most

    def close(self, why: str = "the view is closed") -> None:
        """Release everything. Idempotent."""
        self._why_closed = self._why_closed or why  # This comes first, so that the writer stops taking the lock.
        with self._lock:
            self._owner.views.discard(self)
            self._owner.shared_memory.views.discard(self)
            self.release_transaction([])
            for part in self.parts:
                part.saved.clear()
                if part.audit is not None:
                    part.audit.close()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Guard an access to the saved records. If it fails, close the view, and raise Busy."""
        with self._lock:
            if not self._why_closed:
                try:
                    yield
                except (OSError, lmdb.Error) as error:
                    self.close(_explain(error))
                except Damaged:  # The table no longer has this record, so the next view can succeed.
                    self.close("the old value of a key that has changed is damaged")
            if self._why_closed:
                raise Busy(self._why_closed)

    # --- Opening ------------------------------------------------------------------------------------------------------

    def records(self, table: CheckedTable, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Add a table, and return its keys and values from `start` on. A walk over all of them verifies the table."""
        assert self._first_txn is not None and table.sum is not None
        part = self._add(table, start)
        steps = self._steps(part)
        if not start:
            count = self._first_txn.stat(table.handle)["entries"]
            steps = self._verified(part, steps, count, table.sum.get(self._first_txn))
        return chain.from_iterable(map(self._values, steps))

    def lookup(self, table: CheckedTable, start: bytes) -> Callable[[bytes], bytes | None]:
        """Add a table, and return a function that looks up its keys from `start` on. Ascending order is fastest."""
        part = self._add(table, start)
        low = high = b""
        values: dict[bytes, bytes] = {}

        def get(key: bytes) -> bytes | None:
            nonlocal low, high, values
            if not low <= key < high:
                assert key >= start
                step = self._step(part, key, FIRST_STEP_BYTES)
                values = dict(self._values(step))
                low, high = key, step.following
            return values.get(key)

        return get

    def _add(self, table: CheckedTable, start: bytes) -> _Part:
        self.parts.append(_Part(table.copy(), SavedRecords(self._file), start))
        return self.parts[-1]

    # --- The writer's side --------------------------------------------------------------------------------------------

    def save(self, txn: Any, table: CheckedTable, changes: Changes) -> None:
        """Save the records of these keys as a transaction sees them, if the view needs them."""
        with suppress(Busy):
            for part in self.parts:
                with self._locked():
                    part.saved.check_room()
                if part.table.handle is table.handle and changes:
                    part.has_changed = True
                    keys = [key for key, _ in changes if key >= part.position]
                    for at in range(0, len(keys), STEP_ROWS):
                        self._save_keys(txn, part, keys[at : at + STEP_ROWS])

    def _save_keys(self, txn: Any, part: _Part, keys: list[bytes]) -> None:
        with self._locked():
            keys = part.saved.lacking(keys)
        while keys:
            with self._locked():
                rows, _ = take_rows(((key, _record_of(txn, part.table, key)) for key in keys), STEP_BYTES)
                part.saved.add(rows)
                if part.saved.memory_bytes and self._owner.must_spill:
                    part.saved.spill()
            del keys[: len(rows)]

    def release_transaction(self, missed: list[tuple[CheckedTable, Changes]]) -> None:
        """End the transaction in which the view was opened, after saving from it what a commit has changed since."""
        if (txn := self._first_txn) is not None:
            for table, changes in missed:
                self.save(txn, table, changes)
            with self._lock:
                self._first_txn = None
                txn.close()

    # --- The reader's side --------------------------------------------------------------------------------------------

    def _steps(self, part: _Part) -> Iterator[_Step]:
        bytes_max = FIRST_STEP_BYTES
        while part.position != END:
            step = self._step(part, part.position, bytes_max)
            with self._locked():
                part.position = step.following
                part.saved.forget_before(part.position)
                if part.position == END:  # Deleting a large file takes a while, so do not leave it to the reactor.
                    part.saved.clear()
            yield step
            bytes_max = min(2 * bytes_max, STEP_BYTES)

    def _step(self, part: _Part, start: bytes, bytes_max: int) -> _Step:
        assert part.table.sum is not None
        with reading(self._file.path), self._transaction() as txn:
            live, following = part.table.step(txn, start, bytes_max)
            live_sum = None if part.audit is None else part.table.sum.get(txn)
        with self._locked():
            saved, after_saved = part.saved.step(start, following, bytes_max)
            for key, record in saved:
                if record != ABSENT:
                    unseal(key, record)
        if not saved:
            return _Step(live, live, live_sum, following)
        following = min(following, after_saved)
        del live[bisect_left(live, (following,)) :]
        merged = sorted((dict(live) | dict(saved)).items())
        return _Step([row for row in merged if row[1] != ABSENT], live, live_sum, following)

    @contextmanager
    def _transaction(self) -> Iterator[Reader]:
        with self._lock:
            if self._why_closed:
                raise Busy(self._why_closed)
            if self._first_txn is not None:
                yield self._first_txn
                return
        with closing(Reader(self._file.environment)) as txn:
            yield txn

    def _values(self, step: _Step) -> Iterator[tuple[bytes, bytes]]:
        if not step.rows:
            return iter(())
        keys, records = zip(*step.rows, strict=True)
        with reading(self._file.path):
            values = unseal_all(keys, records) or list(map(unseal, keys, records))  # The latter names the key.
        return zip(keys, values, strict=True)

    def _verified(self, part: _Part, steps: Iterator[_Step], count: int, expected: Sum) -> Iterator[_Step]:
        """Pass on the steps over a whole table, and compare their count and sum with those at the opening.

        A difference could be the view's own fault, so it is no proof of damage. The same steps therefore audit the
        live table, without the saved records, and only that audit raises Damaged for a wrong sum.
        """
        if count and expected.is_complete:  # An empty table has a complete sum even if the store keeps none.
            with self._locked():
                part.audit = Audit(part.table.number, part.table.sum)
        start = b""
        total = 0
        with reading(self._file.path):
            for step in steps:
                yield step
                count -= len(step.rows)
                if step.following == END and count and not part.has_changed:
                    raise Damaged("a table has lost records")
                step_total = _total(step.rows)
                total += step_total
                if part.audit is not None and step.live_sum is not None:
                    live_total = step_total if step.rows is step.live_rows else _total(step.live_rows)
                    following = None if step.following == END else step.following
                    part.audit.advance(step.live_sum, start, live_total, following)
                start = step.following
        if count or not expected.matches(total):
            raise Busy("the records that were read do not match their table's count and sum")


def _memory_bytes(views: set[ReadView]) -> int:
    return sum(part.saved.memory_bytes for view in views.copy() for part in view.parts)


def _explain(error: Exception) -> str:
    """Return the operator's message for a failure of the saved records."""
    problem = f"the server cannot keep the old values of the keys that have changed: {error}"
    code = error.errno if isinstance(error, OSError) else getattr(error, "code", None)
    if code in (errno.ENOSPC, errno.EDQUOT):
        return f"{problem}; free space on its disk or enlarge it, or else write less meanwhile"
    return problem


def _record_of(txn: Any, table: CheckedTable, key: bytes) -> bytes:
    record: bytes | None = txn.get(key, None, table.handle)
    if record is None:
        return ABSENT
    if not (record := record or table.joined(txn, key)):
        raise Damaged("a record has lost its pieces")
    return record


def _total(rows: Rows) -> int:
    return sum([summand(record) for _, record in rows])
