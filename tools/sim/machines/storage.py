"""The store of a simulated machine's node: fake tables in a real directory, which can be damaged.

An empty data file stands for the tables. They belong to the directory for as long as that file is in it.
"""

from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import partial

from madkv.raft.configuration import Configuration
from madkv.raft.messages import Entry
from madkv.replica.disk import Done, Work
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import (
    DAMAGED_FILE,
    DATA_FILE,
    IDENTITY_FILE,
    Directory,
    Identity,
    read_damage,
    write_durably,
)
from madkv.storage.overlay import Changed, Walk
from madkv.storage.records import Damaged
from madkv.storage.snapshot import PAIRS, SnapshotHead, SnapshotReader
from tools.sim.fake_storage import FakeDisk, FakeStorage
from tools.sim.reactor import Reactor
from tools.sim.world import SimulatedDisk, SimulatedReaders, World

WRONG_KEY = b"~wrong"
"""A key that no client writes. A replica that has it differs from the others, as after a lost delete."""


class Flaw(Enum):
    """A kind of damage."""

    SCRUBBED = auto()
    """The scrub has found something that no call reads, so the replica keeps running."""
    PAIRS = auto()
    """The pairs cannot be read. The replica stops if it needs them to apply an entry."""
    LOG = auto()
    """The log can be neither read nor written, which stops the replica."""
    UNOPENABLE = auto()
    CRASHED = auto()
    """The check after a crash has found damage, so the store must not be opened."""
    WRONG = auto()
    """The pairs have `WRONG_KEY`, which only a comparison finds."""


class MachineDisk(FakeDisk):
    """The contents of one data file."""

    def __init__(self, origin: tuple[str, float]) -> None:
        super().__init__()
        self.origin = origin
        """Where and when it was created. Its clones have the same."""
        self.flaw: Flaw | None = None


class MachineStore(FakeStorage):
    """A fake store in a real node directory."""

    def __init__(self, disk: MachineDisk, directory: Directory, first: Configuration) -> None:
        self.disk, self._directory = disk, directory
        if directory.is_new:
            (directory.path / DATA_FILE).touch()
        elif not (directory.path / DATA_FILE).exists():
            raise Damaged("the data file is missing")
        assert disk.flaw is not Flaw.CRASHED, f"{directory.path.name} is opened, although that crashes the process"
        self._meet(Flaw.UNOPENABLE)
        disk.damage = read_damage(directory.path)
        super().__init__(disk, first)

    @property
    def identity(self) -> Identity:
        """The identity of the node that owns the directory."""
        return self._directory.identity

    def change_identity(self, identity: Identity) -> None:
        """Overwrite the directory's identity."""
        write_durably(self._directory.path / IDENTITY_FILE, identity.to_json())

    def close(self) -> None:
        """Unlock the directory."""
        self._directory.close()

    def open_view(self) -> "MachineStore":
        """Return a view for the scrub, whose `close` leaves the directory locked."""
        view = object.__new__(_View)
        view.__dict__ = self.__dict__
        return view

    def mark_damaged(self, why: str) -> None:
        """Set `damage`, and record it in the directory."""
        super().mark_damaged(why)
        write_durably(self._directory.path / DAMAGED_FILE, f"{why}\n")

    def install(self, head: SnapshotHead) -> list[tuple[bytes, bytes]]:
        """Install the staged snapshot, which must not have come from a wrong copy."""
        assert WRONG_KEY not in self._staged[PAIRS], f"a wrong value has spread to {self.identity.node}"
        return super().install(head)

    # --- What meets damage. `FakeStorage` describes these methods -----------------------------------------------------

    def _meet(self, flaw: Flaw) -> None:
        if self.disk.flaw is flaw:
            raise Damaged(f"a simulated page is damaged ({flaw.name.lower()})")

    def entries(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Read the log."""
        self._meet(Flaw.LOG)
        return super().entries(first, last, bytes_max)

    def write(self, batch: Batch) -> None:
        """Commit."""
        self._meet(Flaw.LOG)
        super().write(batch)

    def get(self, key: bytes) -> bytes | None:
        """Read a pair."""
        self._meet(Flaw.PAIRS)
        return super().get(key)

    def exists(self, key: bytes) -> bool:
        """Look up a key."""
        self._meet(Flaw.PAIRS)
        return super().exists(key)

    def walk(
        self, start: bytes = b"", before: bytes | None = None, reverse: bool = False, changed: Changed = ((), ())
    ) -> Walk:
        """Read a range."""
        self._meet(Flaw.PAIRS)
        yield from super().walk(start, before, reverse, changed)

    def open_pairs(self, start: bytes = b"") -> tuple[Iterator[tuple[bytes, bytes]], Callable[[], None]]:
        """Open a view, whose reader meets the damage."""
        pairs, close = super().open_pairs(start)

        def read() -> Iterator[tuple[bytes, bytes]]:
            self._meet(Flaw.PAIRS)
            yield from pairs

        return read(), close

    def open_snapshot(self, chunk_bytes: int | None = None) -> SnapshotReader:
        """Read everything."""
        self._meet(Flaw.PAIRS)
        return super().open_snapshot(chunk_bytes)


class _View(MachineStore):
    def close(self) -> None:
        """Do nothing."""


class MachineReaders(SimulatedReaders):
    """Readers whose jobs may meet damage."""

    def run(self, work: Work, done: Done) -> None:
        """Run a job after a delay. Its result is the error if it meets damage."""
        super().run(partial(_or_damage, work), done)


def _or_damage(work: Work) -> object:
    try:
        return work()
    except Damaged as error:
        return error


class DiskThread(SimulatedDisk):
    """The disk thread of one node."""

    def __init__(self, world: World, reactor: Reactor) -> None:
        super().__init__(world, lambda: None)
        self._reactor = reactor

    def run(self, work: Work, done: Done, *, is_short: bool = False) -> None:
        """Run a job, and deliver its result on the process's reactor. Jobs are dropped once it has exited."""
        if self._reactor.is_alive:
            super().run(work, lambda result: self._reactor.run(done, result), is_short=is_short)
