"""Differential test: the LMDB store and its in-memory fake behave identically under any sequence of operations."""

from shutil import rmtree
from tempfile import mkdtemp
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from madkv.raft.configuration import Member
from madkv.raft.messages import HardState
from madkv.storage import durable, snapshot
from madkv.storage.batch import Batch
from madkv.storage.records import Damaged
from madkv.storage.snapshot import SnapshotHead, SnapshotReader
from tools.fixtures.stores import change, configuration, entry, opened, pieces_of
from tools.sim.fake_storage import FakeDisk, FakeStorage

pytestmark = pytest.mark.slow

KEYS = st.sampled_from([b"a", b"b", b"ba", b"c", b"d"])
TABLES = st.dictionaries(KEYS, st.none() | st.binary(max_size=30), max_size=4)


class Twins(RuleBasedStateMachine):
    """`pending` is a batch or snapshot that is on disk, but whose `written` or `installed` has not been called."""

    def __init__(self) -> None:
        super().__init__()
        self.path = mkdtemp(prefix="madkv-twins-")
        self.limits = durable.REMOVED_ENTRIES_MAX, snapshot.CHUNK_BYTES
        durable.REMOVED_ENTRIES_MAX, snapshot.CHUNK_BYTES = 3, 40
        self.real = opened(self.path)
        self.twin = FakeStorage(FakeDisk(), configuration(1, 2, 3))
        self.pending: Batch | SnapshotHead | None = None
        self.incoming: tuple[SnapshotHead, list[tuple[int, bytes]]] | None = None
        self.readers: tuple[SnapshotReader, SnapshotReader] | None = None
        self.opened: tuple[Any, Any] | None = None
        self.seen: list[tuple[bytes, bytes]] = []
        self.term = 1

    def teardown(self) -> None:
        try:
            self.drain_readers()
        finally:
            self.real.close()
            durable.REMOVED_ENTRIES_MAX, snapshot.CHUNK_BYTES = self.limits
            rmtree(self.path)

    def both(self, method: str, *arguments: Any) -> Any:
        answers = []
        for store in (self.real, self.twin):
            try:
                answers.append(getattr(store, method)(*arguments))
            except Damaged:
                answers.append(Damaged)
        assert answers[0] == answers[1], (method, arguments)
        return answers[0]

    def drain_readers(self) -> None:
        readers, self.readers = self.readers, None
        if readers is not None:
            assert pieces_of(readers[0]) == pieces_of(readers[1])

    @precondition(lambda self: self.pending is None)
    @rule(data=st.data(), pairs=TABLES, sessions=TABLES, adopted=st.booleans())
    def write(self, data: st.DataObject, pairs: Any, sessions: Any, adopted: bool) -> None:
        twin = self.twin
        first = data.draw(st.integers(twin.applied_index + 1, twin.last_index + 1), label="first")
        count = data.draw(st.integers(0, 6), label="count")
        self.term += data.draw(st.integers(0, 1), label="newer")
        kinds = data.draw(st.lists(st.booleans(), min_size=count, max_size=count), label="configurations")
        entries = tuple(
            change(first + at, self.term, first + at, 1) if kind and first + at > 1 else entry(first + at, self.term)
            for at, kind in enumerate(kinds)
        )
        last = entries[-1].index if entries else twin.last_index
        applied = data.draw(st.none() | st.integers(twin.applied_index, last), label="applied")
        compact_to = data.draw(st.none() | st.integers(twin.snapshot_index, twin.applied_index), label="compact")
        voted = data.draw(st.none() | st.just(HardState(self.term, Member(1, b"m" * 16))), label="voted")
        totals, merged_rows = data.draw(st.sampled_from([None, (len(pairs), 0)]), label="totals"), 0
        if twin.journal is not None:
            applied, merged_rows = None, data.draw(st.integers(0, 5), label="merged")
        if applied is None:
            pairs, sessions, totals = {}, {}, None
        self.pending = Batch(voted, entries, pairs, sessions, applied, compact_to, totals, merged_rows)
        self.both("write", self.pending)
        if adopted:
            self.adopt()

    @precondition(lambda self: self.pending is not None)
    @rule()
    def adopt(self) -> None:
        if isinstance(self.pending, SnapshotHead):  # That ends the real store's views.
            self.drain_readers()
            if self.opened is not None:
                self.read_pairs()
        self.both("written" if isinstance(self.pending, Batch) else "installed", self.pending)
        self.pending = None

    @rule()
    def crash(self) -> None:
        """Reopen both stores. A finished commit survives whether or not `written` was called."""
        self.drain_readers()
        self.opened = None
        self.real.close()
        self.real, self.twin, self.pending = opened(self.path), self.twin.crash(), None

    @precondition(lambda self: self.readers is None)
    @rule()
    def open_snapshot(self) -> None:
        self.readers = self.real.open_snapshot(), self.twin.open_snapshot()
        assert self.readers[0].head == self.readers[1].head

    @precondition(lambda self: self.readers is not None)
    @rule()
    def read_snapshot(self) -> None:
        self.drain_readers()

    @precondition(lambda self: self.opened is None)
    @rule()
    def open_pairs(self) -> None:
        """Whenever the pairs are read, they match the in-memory metadata from when the view was opened."""
        self.opened = self.real.open_pairs(), self.twin.open_pairs()
        self.seen = list(self.twin.walk())

    @precondition(lambda self: self.opened is not None)
    @rule()
    def read_pairs(self) -> None:
        opened, self.opened = self.opened, None
        assert opened is not None
        for pairs, close in opened:
            assert list(pairs) == self.seen
            close()

    @rule(ahead=st.integers(-3, 4), pairs=TABLES, sessions=TABLES, same_term=st.booleans())
    def receive_snapshot(self, ahead: int, pairs: Any, sessions: Any, same_term: bool) -> None:
        index = max(self.twin.applied_index + 1, self.twin.last_index + ahead)
        term = self.twin.term_of(index) if same_term else None
        if term is None:
            self.term += 1
            term = self.term
        head = SnapshotHead(index, term, configuration(1, 9))

        tables = [sorted(row for row in table.items() if row[1] is not None) for table in (pairs, sessions)]
        self.incoming = head, pieces_of(SnapshotReader(head, tables))

    @precondition(lambda self: self.incoming is not None and self.pending is None)
    @rule(data=st.data())
    def stage_any(self, data: st.DataObject) -> None:
        """Stage a duplicate, out-of-order or next chunk."""
        head, chunks = self.incoming
        self.both("stage", head, *data.draw(st.sampled_from(chunks)))

    @precondition(lambda self: self.incoming is not None and self.pending is None)
    @rule(adopted=st.booleans())
    def stage_all_and_install(self, adopted: bool) -> None:
        head, chunks = self.incoming
        if head.last_index <= self.twin.applied_index:
            return
        for offset, chunk in chunks:
            self.both("stage", head, offset, chunk)
        self.both("install", head)
        self.pending, self.incoming = head, None
        if adopted:
            self.adopt()

    @rule(start=KEYS | st.just(b""), before=KEYS | st.none(), reverse=st.booleans(), changed=st.sets(KEYS))
    def scan(self, start: bytes, before: bytes | None, reverse: bool, changed: set[bytes]) -> None:
        if self.pending is None:
            of_both = [[*store.walk(start, before, reverse, (changed, ()))] for store in (self.real, self.twin)]
            assert of_both[0] == of_both[1]

    @invariant()
    def metadata_matches(self) -> None:
        real, twin = self.real, self.twin
        for name in ("hard_state", "snapshot_index", "snapshot_term", "last_index", "applied_index", "configurations"):
            assert getattr(real, name) == getattr(twin, name), name
        assert real.journal == twin.journal
        for index in range(real.snapshot_index - 1, real.last_index + 2):
            self.both("term_of", index)
        self.both("compaction_target", real.last_index)

    @invariant()
    def reads_match(self) -> None:
        """The log is readable even while a commit is pending, except for the entries that it replaces."""
        real = self.real
        last = real.last_index
        if isinstance(self.pending, Batch) and self.pending.entries:
            last = self.pending.entries[0].index - 1
        if last > real.snapshot_index:
            found = self.both("entries", real.snapshot_index + 1, last, 10**9)
            assert [each.index for each in found] == list(range(real.snapshot_index + 1, last + 1))
            self.both("entries", last, last, 1)
        if self.pending is None:
            assert [*real.walk()] == [*self.twin.walk()]
            self.both("sessions")
            for key in (b"a", b"ba"):
                self.both("get", key)
                self.both("exists", key)
        real.release_reader()


TestTwins = Twins.TestCase
TestTwins.settings = settings(max_examples=150, stateful_step_count=30, deadline=None)
