"""The storage of a single server in memory: it remembers indexes, term and vote, and stores no data.

The data is elsewhere. Raft keeps entries that are not applied yet in its own memory; only peers would ask for older
ones, and a group of one has no peers. The pairs are in a MemoryStore, and the sessions in the state machine. A restart
begins with an empty server, so there is nothing to read back.
"""

from typing import Any

from madkv.levels import LATEST, LEVEL_KEY, encode_level
from madkv.raft.configuration import Configuration, Member
from madkv.raft.messages import HardState
from madkv.storage.batch import Batch


class VolatileStorage:
    """Takes the place of DurableStorage for the only member of a group. Its memory does not grow."""

    snapshot_index = 0
    snapshot_term = 0
    data_bytes = 0
    has_long_values = False

    def __init__(self, member: Member) -> None:
        """Begin a new group with an empty log."""
        self.hard_state = HardState()
        self.configurations = [(0, Configuration(frozenset((member,))))]
        self.last_index = 0
        self.applied_index = 0

    def write(self, batch: Batch) -> None:
        """Do nothing: the data is in memory already."""

    def written(self, batch: Batch) -> None:
        """Note the batch's indexes, term and vote."""
        if batch.entries:
            assert batch.entries[0].index == self.last_index + 1, "the log of a group of one only grows"
            self.last_index = batch.entries[-1].index
        if batch.hard_state is not None:
            self.hard_state = batch.hard_state
        if batch.applied_index is not None:
            assert self.applied_index <= batch.applied_index <= self.last_index, "applied entries are in the log"
            self.applied_index = batch.applied_index

    def sessions(self) -> list[tuple[bytes, bytes]]:
        """Return the state of a new group. It has the latest format level, since it has no other members."""
        return [(LEVEL_KEY, encode_level(LATEST))]

    def compaction_point(self, entries_kept: int, bytes_kept: int) -> int:
        """Return 0: there is no stored log to shorten."""
        return 0

    def compaction_target(self, wanted: int) -> int | None:
        """Return None: there is no log to shorten."""
        return None

    def release_reader(self) -> None:
        """Do nothing: there are no transactions."""

    def close(self) -> None:
        """Do nothing: there are no files."""

    def entries(self, *_: Any, **__: Any) -> Any:
        """Fail: only a peer could need this, or send it."""
        raise AssertionError("a group of one has no peers")

    term_of = open_snapshot = stage = install = installed = entries
