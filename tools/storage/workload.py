"""The seeded workload of the crash tests, and the expected state after each step.

The steps mimic a replica: appending and applying entries, updating the term and vote, replacing a conflicting suffix,
merging a flush journal, compacting the log, and staging and installing snapshots. They derive from the seed and from a
`FakeStorage` that executes them too, so any process that knows the seed can compute what the writer's store must
contain.
"""

import hashlib
from collections.abc import Iterable, Iterator
from random import Random
from typing import Protocol, cast
from unittest import mock

import attrs

from madkv.raft.configuration import Configuration, Member
from madkv.raft.messages import Entry, EntryKind, HardState
from madkv.storage import snapshot
from madkv.storage.batch import Batch, Table
from madkv.storage.journal import Journal
from madkv.storage.overlay import with_changes
from madkv.storage.snapshot import PAIRS, SnapshotHead, SnapshotReader
from tools.sim.fake_storage import FakeDisk, FakeStorage

CHUNK_BYTES = 4096
KEYS = 150
SESSIONS = 12
VALUE_BYTES = (0, 20, 200, 900, 900, 6000)
"""The largest size needs LMDB overflow pages."""

Facts = dict[str, object]


class Store(Protocol):
    """The common interface of DurableStorage and FakeStorage."""

    hard_state: HardState
    journal: Journal | None

    @property
    def snapshot_index(self) -> int: ...
    @property
    def snapshot_term(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def applied_index(self) -> int: ...
    @property
    def configurations(self) -> list[tuple[int, Configuration]]: ...
    def entries(self, first: int, last: int, bytes_max: int) -> list[Entry]: ...
    def walk(self) -> Iterator[tuple[bytes, bytes | None]]: ...
    def sessions(self) -> list[tuple[bytes, bytes]]: ...
    def write(self, batch: Batch) -> None: ...
    def written(self, batch: Batch) -> None: ...
    def stage(self, head: SnapshotHead, offset: int, chunk: bytes, /) -> int: ...
    def install(self, head: SnapshotHead) -> object: ...
    def installed(self, head: SnapshotHead) -> None: ...


@attrs.frozen
class Chunk:
    """A snapshot chunk to stage."""

    head: SnapshotHead
    offset: int
    data: bytes


Step = Batch | Chunk | SnapshotHead
"""A commit, a chunk to stage, or a staged snapshot to install."""


def configuration(replicas: Iterable[int]) -> Configuration:
    """Return a configuration of these replicas, with disk ids derived from their numbers."""
    return Configuration(frozenset(Member(replica, bytes([replica]) * 16) for replica in replicas))


FIRST_CONFIGURATION = configuration((1, 2, 3))


def take(store: Store, step: Step) -> None:
    """Execute one step on a store. The step is acknowledged when this returns."""
    if isinstance(step, Batch):
        store.write(step)
        store.written(step)
    elif isinstance(step, Chunk):
        staged = store.stage(step.head, step.offset, step.data)
        assert staged == step.offset + len(step.data)
    else:
        store.install(step)
        store.installed(step)


def facts(store: Store) -> Facts:
    """Return a store's entire observable state, with digests for the large parts."""
    log: list[Entry] = []
    if store.last_index > store.snapshot_index:
        log = store.entries(store.snapshot_index + 1, store.last_index, 1 << 62)
    pairs = with_changes(
        cast(Iterator[tuple[bytes, bytes]], store.walk()), store.journal.tables[PAIRS] if store.journal else {}
    )
    return {
        "hard state": store.hard_state,
        "snapshot index and term": (store.snapshot_index, store.snapshot_term),
        "last index": store.last_index,
        "applied index": store.applied_index,
        "configurations": [*store.configurations],
        "log": _digest(repr((entry.index, entry.term, entry.kind)).encode() + entry.payload for entry in log),
        "journal": store.journal and _digest(repr(row).encode() for row in store.journal.rows),
        "pairs": _digest(key + b"=" + value for key, value in pairs),
        "sessions": _digest(key + b"=" + row for key, row in store.sessions()),
    }


def differences(found: Facts, expected: Facts) -> str:
    """Describe the differences between two states, or return an empty string."""
    return ", ".join(
        f"{name} is {found[name]}, not {expected[name]}" for name in expected if found[name] != expected[name]
    )


def _digest(parts: Iterable[bytes]) -> tuple[int, str]:
    digest, count = hashlib.blake2b(digest_size=8), 0
    for part in parts:
        digest.update(len(part).to_bytes(4, "big") + part)
        count += 1
    return count, digest.hexdigest()


class Workload:
    """Generates steps from a seed. Call `next`, execute the step, then call `taken`. Call `crashed` after a crash."""

    def __init__(self, seed: int) -> None:
        self._random = Random(f"storage/{seed}")
        self._has_long_entries = seed % 2 == 0
        self._mostly_appends = seed % 8 >= 4  # Long runs of them fill the front log.
        self._term = 1
        self._incoming: list[Chunk | SnapshotHead] = []
        self.model = FakeStorage(FakeDisk(), FIRST_CONFIGURATION)

    def next(self) -> Step:
        """Return the next step."""
        random = self._random
        if self._incoming and random.random() < 0.8:
            following = self._incoming[0]
            head = following.head if isinstance(following, Chunk) else following
            if head.last_index > self.model.applied_index:
                return following
            self._incoming = []
        if not self._incoming and random.random() < 0.08:
            self._incoming = self._snapshot()
        return self._batch()

    def taken(self, step: Step) -> None:
        """Record that the store has executed a step."""
        if self._incoming and step is self._incoming[0]:
            del self._incoming[0]
        take(self.model, step)

    def crashed(self) -> None:
        """Record that the store was closed or killed. Reopening discards any staged snapshot."""
        self._incoming = []
        self.model = self.model.crash()

    def _batch(self) -> Batch:
        random, model = self._random, self.model
        if self._mostly_appends and model.hard_state.term >= self._term and random.random() < 0.85:
            indexes = range(model.last_index + 1, model.last_index + random.choice((2, 2, 3, 13)))
            return Batch(entries=tuple(map(self._entry, indexes)))
        hard_state = None
        if random.random() < 0.1:
            self._term += 1
            hard_state = HardState(self._term, random.choice((None, Member(2, b"v" * 16))))
        first = model.last_index + 1
        if random.random() < 0.15:
            first = random.randint(model.applied_index + 1, first)
            self._term += first <= model.last_index  # overwriting a suffix implies a new leader
        entries = tuple(self._entry(index) for index in range(first, first + random.choice((0, 1, 1, 2, 5, 12))))
        if entries and self._term > (hard_state or model.hard_state).term:
            hard_state = HardState(self._term)  # a replica's term is never behind its log
        last = entries[-1].index if entries else model.last_index
        applied: int | None = None
        pairs: Table = {}
        sessions: Table = {}
        if model.journal is None and random.random() < 0.7:
            applied = random.randint(model.applied_index, last)
            pairs, sessions = self._pairs(applied - model.applied_index), self._sessions(applied)
        compact_to = None
        if random.random() < 0.15:
            compact_to = random.randint(model.snapshot_index, model.applied_index)
        totals = (len(pairs), 0) if applied is not None and random.random() < 0.3 else None
        merged_rows = 0 if model.journal is None else random.choice((0, 3, 20))
        return Batch(hard_state, entries, pairs, sessions, applied, compact_to, totals, merged_rows)

    def _entry(self, index: int) -> Entry:
        if self._random.random() < 0.05:
            voters = sorted(self._random.sample(range(1, 6), 3))
            return Entry(index, self._term, EntryKind.CONFIGURATION, configuration(voters).encode())
        payload = self._random.randbytes(self._random.choice((30, 300, 1200)))
        return Entry(
            index, self._term, EntryKind.OPERATION, 8 * payload if self._has_long_entries and not index % 8 else payload
        )

    def _pairs(self, changes: int) -> Table:
        table: dict[bytes, bytes | None] = {}
        for _ in range(changes * 2):
            removed = self._random.random() < 0.2
            table[b"key%04d" % self._random.randrange(KEYS)] = None if removed else self._value()
        return table

    def _value(self) -> bytes:
        return self._random.randbytes(self._random.choice(VALUE_BYTES))

    def _sessions(self, applied: int) -> Table:
        random = self._random
        table: dict[bytes, bytes | None] = {b"time": b"%d" % applied}
        for _ in range(random.randrange(4)):
            session = b"session%02d" % random.randrange(SESSIONS)
            table[session] = None if random.random() < 0.1 else b"%040d" % applied
            record = session + b"/%02d" % random.randrange(20)
            table[record] = None if random.random() < 0.4 else self._value()[:900]
        return table

    def _snapshot(self) -> list[Chunk | SnapshotHead]:
        """Return the steps that stage and install a snapshot from another replica."""
        model = self.model
        index = max(model.applied_index + 1, model.last_index + self._random.randint(-5, 20))
        term = model.term_of(index)
        if term is None or self._random.random() < 0.4:
            self._term += 1
            term = self._term
        head = SnapshotHead(index, term, configuration((1, 2)))
        made = self._pairs(self._random.choice((3, 40))), self._sessions(index)
        tables = [[(key, value) for key, value in sorted(table.items()) if value is not None] for table in made]
        with mock.patch.object(snapshot, "CHUNK_BYTES", CHUNK_BYTES):
            reader = SnapshotReader(head, tables)
            steps: list[Chunk | SnapshotHead] = [Chunk(head, reader.offset, reader.chunk)]
            while not reader.done:
                reader.next()
                steps.append(Chunk(head, reader.offset, reader.chunk))
        return [*steps, head]
