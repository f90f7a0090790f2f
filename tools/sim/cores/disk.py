"""The disk of a core that runs without `Replica`."""

from madkv.raft.configuration import Configuration
from madkv.raft.core import Persist
from madkv.raft.messages import Entry, EntryKind, HardState, SnapshotChunk


class Disk:
    """A replica's durable state, including the state machine at `snapshot_index`. Also the core's LogReader."""

    def __init__(self, configuration: Configuration) -> None:
        self.hard_state = HardState()
        self.log: list[Entry] = []
        self.snapshot_index = 0
        self.snapshot_term = 0
        self.base = configuration
        self.state = bytes(32)
        self.doubts_log = False
        self.last_append: tuple[Entry, ...] = ()
        """The entries of the last commit, if that went to the front log."""

    @property
    def last_index(self) -> int:
        """Return the index of the last entry."""
        return self.snapshot_index + len(self.log)

    def term_of(self, index: int) -> int | None:
        """Return the term of an entry, or None if it is not in the log."""
        if index == self.snapshot_index:
            return self.snapshot_term
        at = index - self.snapshot_index - 1
        return self.log[at].term if 0 <= at < len(self.log) else None

    def entries(self, first: int, last: int, bytes_max: int) -> list[Entry]:
        """Return entries up to and including the one that reaches `bytes_max`."""
        assert self.snapshot_index < first <= last <= self.last_index
        chosen: list[Entry] = []
        size = 0
        for entry in self.log[first - self.snapshot_index - 1 : last - self.snapshot_index]:
            chosen.append(entry)
            size += entry.size_bytes
            if size >= bytes_max:
                break
        return chosen

    def write(self, persist: Persist) -> None:
        """Apply a Persist to the disk."""
        is_append = persist.hard_state is None and persist.entries[0].index > self.last_index
        self.last_append = persist.entries if is_append else ()
        if persist.hard_state is not None:
            self.hard_state = persist.hard_state
        if persist.entries:
            at = persist.entries[0].index - self.snapshot_index - 1
            assert at >= 0
            del self.log[at:]
            assert persist.entries[0].index == self.last_index + 1
            self.log += persist.entries

    def lose_last_append(self) -> None:
        """Tear or damage the newer front file."""
        del self.log[len(self.log) - len(self.last_append) :]
        self.last_append = ()
        self.doubts_log = True

    def compact(self, index: int, state: bytes) -> None:
        """Take a snapshot at `index`, and delete the log up to it."""
        self.last_append = ()
        term = self.term_of(index)
        assert term is not None
        self.base = [each for at, each in self.configurations() if at <= index][-1]
        del self.log[: index - self.snapshot_index]
        self.snapshot_index, self.snapshot_term, self.state = index, term, state

    def install(self, chunk: SnapshotChunk, state: bytes) -> None:
        """Install a snapshot. Retain the later entries if the log contains its last entry (section 7)."""
        self.last_append = ()
        if self.term_of(chunk.last_index) == chunk.last_term:
            del self.log[: chunk.last_index - self.snapshot_index]
        else:
            self.log.clear()
        self.snapshot_index, self.snapshot_term = chunk.last_index, chunk.last_term
        self.base, self.state = chunk.configuration, state

    def configurations(self) -> list[tuple[int, Configuration]]:
        """Return (index, configuration) for the snapshot and for each configuration entry in the log."""
        in_log = [
            (entry.index, Configuration.decode(entry.payload))
            for entry in self.log
            if entry.kind is EntryKind.CONFIGURATION
        ]
        return [(self.snapshot_index, self.base), *in_log]
