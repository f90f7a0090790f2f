"""The write batch: everything that one atomic commit contains."""

from collections.abc import Mapping
from types import MappingProxyType

import attrs

from madkv.raft.messages import Entry, HardState

Table = Mapping[bytes, bytes | None]
"""Changes to a table, by key. A value of None deletes the key."""
NO_CHANGES: Table = MappingProxyType({})


@attrs.define
class Batch:
    """The content of one commit.

    `entries` replace the log's suffix, starting at the first entry's index. `pairs` and `sessions` advance the tables
    from the previous `applied_index` to this one. The log is compacted up to `compact_to`, which never exceeds
    `applied_index`.

    A flush that has `totals` may be written as a journal (`madkv.storage.journal`). There can then be no other flush
    until later batches have merged all of it, each `merged_rows` more rows.
    """

    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()
    pairs: Table = NO_CHANGES
    sessions: Table = NO_CHANGES
    applied_index: int | None = None
    compact_to: int | None = None
    totals: tuple[int, int] | None = None
    merged_rows: int = 0

    @property
    def is_append(self) -> bool:
        """Whether this has entries, and nothing else."""
        return bool(self.entries) and self.hard_state is None and self.compact_to is None and not self.is_part_of_flush

    @property
    def is_part_of_flush(self) -> bool:
        """Whether this begins or continues a flush."""
        return self.applied_index is not None or self.merged_rows > 0
