"""Reads the intact pairs of a stopped machine, for `madkv export --salvage`."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from madkv.errors import InvalidArgument
from madkv.limits import MIB
from madkv.model.ranges import NOTHING
from madkv.operate.backup_file import Record
from madkv.operate.compact import open_store, stopped_nodes
from madkv.raft.messages import EntryKind
from madkv.shell.words import show
from madkv.state.operations import decode
from madkv.state.state_machine import StateMachine
from madkv.storage.directory import read_identity
from madkv.storage.durable import DurableStorage
from madkv.storage.overlay import OverlaidPairs, OverlayReadView
from madkv.storage.records import DIVERGED, Damaged
from madkv.wire.ttls import NO_TTL, left_ms

Report = Callable[[str], None]


class _IntactPairs(OverlaidPairs):
    """Pairs in which damaged records count as missing."""

    def __init__(self, storage: DurableStorage, skipped: Callable[[bytes], None]) -> None:
        super().__init__(storage)
        self._storage, self._skipped = storage, skipped
        self.doubtful: set[bytes] = set()
        """The keys whose values a write has needed in vain."""

    def get(self, key: bytes) -> bytes | None:
        try:
            return super().get(key)
        except Damaged:
            self.doubtful.add(key)
            return None

    def exists(self, key: bytes) -> bool:
        with suppress(Damaged):
            return super().exists(key)
        with suppress(Damaged):  # Perhaps only a neighbour is damaged.
            return super().get(key) is not None
        return False

    def read_view(self, start: bytes = b"") -> OverlayReadView:
        return OverlayReadView(*self._storage.open_intact_pairs(self._skipped), self.unflushed())


def salvaged_records(root: Path, left_out: Report) -> Iterator[Record]:
    """Yield the records of each server in `root`, and report what is left out. Raises MadKVError."""
    with ExitStack() as locks:
        servers = [node for node in stopped_nodes(root, locks) if not read_identity(node).node.startswith("m.")]
        if not servers:
            raise InvalidArgument(f"{root} has no server's directory, and so no pairs")
        for node in servers:
            with closing(open_store(node)) as storage:
                yield from _records(storage, left_out)


def _records(storage: DurableStorage, left_out: Report) -> Iterator[Record]:
    def skipped(key: bytes) -> None:
        left_out(f"the pair {show(key)} is damaged; its key may have been another")

    if storage.damage == DIVERGED:
        left_out(f"{storage.identity.node} may have wrong pairs: {DIVERGED}")
    fsm, is_complete = _replayed(storage, pairs := _IntactPairs(storage, skipped), storage.last_index)
    if not is_complete:  # That entry is half applied, so start over.
        lost = storage.last_index - fsm.last_applied + 1
        left_out(
            f"the last {lost:,} log entries of {storage.identity.node} cannot be applied: their writes are missing"
        )
        fsm, _ = _replayed(storage, pairs := _IntactPairs(storage, skipped), fsm.last_applied - 1)
    for key in sorted(pairs.doubtful):
        left_out(f"{show(key)} is left out, because a write has needed its value, which may be the damaged one")
    with closing(fsm.read_view()) as view:
        for key, value in view:
            if value is None or key in pairs.doubtful or (fsm.is_split and not _is_own(key, fsm)):
                continue
            try:
                deadline = view.deadline_of(key)
            except Damaged:
                left_out(f"the TTL of {show(key)} cannot be read, so the key is exported without one")
                deadline = NO_TTL
            yield key, value, NO_TTL if deadline == NO_TTL else left_ms(deadline, fsm.time_ms)


def _is_own(key: bytes, fsm: StateMachine) -> bool:
    """Return whether a pair is current. A split leaves outdated copies in its source, and at first in its target."""
    return fsm.ownership.range_of(key) is not None


def _replayed(storage: DurableStorage, pairs: OverlaidPairs, last: int) -> tuple[StateMachine, bool]:
    """Apply the log up to `last` in memory. Return the state, and whether no entry has met damage."""
    fsm = StateMachine(pairs, first_ownership=NOTHING)
    fsm.restore(fsm.decode_rows(storage.sessions()), storage.applied_index)
    while fsm.last_applied < last:
        for entry in storage.entries(fsm.last_applied + 1, last, MIB):
            try:
                if entry.kind in (EntryKind.OPERATION, EntryKind.LEVEL):
                    fsm.apply(entry.index, *decode(entry.payload))
                else:
                    fsm.skip(entry.index)
            except Damaged:
                storage.release_reader()
                return fsm, False
    return fsm, True
