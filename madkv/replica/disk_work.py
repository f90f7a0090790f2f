"""The work that a replica gives its disk: commits, and snapshots that a leader sends.

The disk does one piece of work at a time. A commit contains what Raft must persist. If much has been applied since the
tables on disk were last updated, the commit also updates them, which is called a *flush*. It writes the pairs and
sessions as they are when the commit is prepared, with the index of the last entry that they include.

A leader's commits run on a thread, so that the leader can continue. A follower has nothing else to do meanwhile. So the
reactor's thread does its commits if they are quick and contain nothing but log entries (`DiskThread`).
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from madkv.raft.bounds import ELECTION_TICKS, SLOW_TICKS_MAX, STALLED_TICKS
from madkv.raft.core import Persist, RaftCore
from madkv.raft.messages import Entry, SnapshotChunk
from madkv.replica.disk import Disk
from madkv.replica.events import Events
from madkv.replica.interfaces import FSM, AppliedPairs, Storage, Tuning
from madkv.replica.snapshot_transfer import ChunkReceiver, SnapshotStreams, head_of
from madkv.storage.batch import Batch
from madkv.storage.snapshot import SnapshotHead

FLUSH_TICKS_MAX = 3 * STALLED_TICKS
"""How long a flush may take before the disk is regarded as late. Other commits are much smaller."""
SLOW_SECONDS = 1.0
"""The log tells of a commit that takes longer, but not of every one."""
TOLD_EVERY_SECONDS = 600.0


@attrs.define(eq=False, slots=False)
class DiskWork:
    """The work of one replica's disk. Call `begin` in each turn in which there is some."""

    log = Logger()

    _core: RaftCore
    _storage: Storage
    _disk: Disk
    _machine: FSM
    _pairs: AppliedPairs
    _streams: SnapshotStreams
    _to_apply: deque[Entry]
    """Committed entries that are not applied yet. The replica has the same list."""
    _clock: IReactorTime
    _events: Events
    _tuning: Tuning
    _moved: Callable[[Exception | None], None]
    """Called when a piece of work and its consequences are done, possibly before `begin` returns. The argument is None,
    or the error if the replica cannot continue."""

    def __attrs_post_init__(self) -> None:
        self.is_busy = False
        self.is_over = False
        """Set when the replica ends. Then the results of the disk's work are ignored."""
        self.unwritten_bytes = 0
        """The size of proposals that are not on this disk yet. The other replicas may have committed them."""
        self.is_flush_due = False
        # Applied since the last flush. The log cannot be cut there yet.
        self._applied_bytes = self._applied_writes = 0
        self._flush_ticks_left = 0  # how much longer the flush may take than other commits
        self._began = 0.0  # when the disk got its present work
        self._told_slow = self._told_hanging = -TOLD_EVERY_SECONDS  # when the log last had such a line
        self.receiver = ChunkReceiver()
        self._staged: SnapshotHead | None = None
        self.snapshots_installed = 0

    def applied(self, size_bytes: int = 0, writes: int = 0) -> None:
        """Note that entries with so many bytes and writes were applied, and whether a flush is due."""
        self._applied_bytes += size_bytes
        self._applied_writes += writes
        tuning, pairs = self._tuning, self._pairs
        self.is_flush_due = (
            self._applied_writes >= tuning.flush_writes
            or self._applied_bytes >= tuning.replay_bytes
            or pairs.waiting_pairs >= tuning.flush_rows
            or pairs.waiting_bytes >= tuning.flush_bytes
            or self._machine.has_changed(tuning.flush_rows, tuning.flush_bytes)
        ) and self._machine.last_applied > self._storage.applied_index

    def tick(self) -> None:
        """Keep the core from regarding the disk as late during a flush, which may take longer than other commits."""
        if self._flush_ticks_left:
            self._flush_ticks_left -= 1
            self._core.stalled_ticks = 0
        if self._core.stalled_ticks > SLOW_TICKS_MAX:
            now = self._clock.seconds()
            if now - self._told_hanging >= TOLD_EVERY_SECONDS:
                self._told_hanging = now
                self.log.error("the disk hangs: it has done nothing for {seconds:.0f} s", seconds=now - self._began)

    def begin(self, persist: Persist | None) -> bool:
        """Give the disk its next work, unless it is busy. Return whether that will take long."""
        if self.is_busy:
            return False
        if persist is not None or self.is_flush_due:
            is_flush = self.is_flush_due
            if is_flush:
                batch = self._flush(persist)
                self._flush_ticks_left = FLUSH_TICKS_MAX - STALLED_TICKS
            else:
                assert persist is not None
                batch = Batch(persist.hard_state, persist.entries)
            self._run(
                partial(self._storage.write, batch),
                partial(self._written, batch, persist),
                is_short=not is_flush and self._core.led_term is None,
            )
            return is_flush
        if self.receiver.waiting is not None:
            chunk = self.receiver.take()
            self._run(
                lambda: self._storage.stage(head_of(chunk), chunk.offset, chunk.data),
                lambda staged_bytes: self._chunk_staged(chunk, staged_bytes),
            )
        return False

    def _run(self, work: Callable[[], Any], then: Callable[[Any], None], *, is_short: bool = False) -> None:
        self.is_busy = True
        self._began = self._clock.seconds()
        self._disk.run(work, partial(self._done, then), is_short=is_short)

    def _done(self, then: Callable[[Any], None], result: Any) -> None:
        self.is_busy = False
        self._flush_ticks_left = 0
        if self.is_over:
            return
        error = result if isinstance(result, Exception) else None
        if error is None:
            try:
                then(result)
            except Exception as failure:
                error = failure
        self._core.note_disk_progress()
        self._moved(error)

    # --- Commits ----------------------------------------------------------------------------------------------------

    def _flush(self, persist: Persist | None) -> Batch:
        """Return a commit that also updates the tables."""
        self._applied_bytes = self._applied_writes = 0
        # Cut the log only as far as the tables on disk already go, since this commit may fail.
        return Batch(
            None if persist is None else persist.hard_state,
            () if persist is None else persist.entries,
            pairs=self._pairs.freeze(),
            sessions=self._machine.take_changes(),
            applied_index=self._machine.last_applied,
            compact_to=self._compaction_target(),
        )

    def _compaction_target(self) -> int | None:
        """Return up to where to cut the log.

        Peers need entries, also after a snapshot: without them they would need one snapshot after another. The longer
        it takes to send the data, the more entries arrive meanwhile, so the limit grows with the data. There must be a
        limit, since a peer may be slower than the writes arrive. A silent peer may come back soon. Then it should get
        the entries that it has missed, or a snapshot if that is shorter.
        """
        tuning, storage, leading = self._tuning, self._storage, self._core.leading
        target = storage.compaction_point(tuning.log_entries_kept, tuning.log_bytes_kept)
        if leading is not None:
            data_bytes = storage.data_bytes
            held_max = max(tuning.log_bytes_held_max, data_bytes // 4)
            for needed, bytes_max in (
                (self._streams.oldest_index, held_max),
                (leading.index_to_keep(ELECTION_TICKS), held_max),
                (leading.index_to_keep(tuning.restart_ticks), min(held_max, data_bytes)),
            ):
                if needed is not None and needed < target:
                    target = min(target, max(needed, storage.compaction_point(storage.last_index, bytes_max)))
            self._streams.abort_before(target)
        return storage.compaction_target(target)

    def _tell_slow(self, seconds: float) -> None:
        now = self._clock.seconds()
        if now - self._told_slow >= TOLD_EVERY_SECONDS:
            self._told_slow = now
            self.log.warn("the disk is slow: a commit took {seconds:.1f} s, and writes wait for it", seconds=seconds)

    def _written(self, batch: Batch, persist: Persist | None, _: None) -> None:
        seconds = self._clock.seconds() - self._began
        if seconds >= SLOW_SECONDS and batch.applied_index is None:
            self._tell_slow(seconds)
        self._storage.written(batch)
        if batch.applied_index is not None:
            self._pairs.thaw()
            self.applied()
        if persist is not None:
            for entry in persist.entries:
                self.unwritten_bytes -= len(entry.payload)
            if self.unwritten_bytes < 0:
                self.unwritten_bytes = 0  # Entries from before this leadership were not counted.
            self._core.persisted(persist)
        if self._staged is not None:
            self._try_install(self._staged)

    # --- Snapshots --------------------------------------------------------------------------------------------------

    def _chunk_staged(self, chunk: SnapshotChunk, staged_bytes: int) -> None:
        self._core.snapshot_staged(chunk, staged_bytes)
        if chunk.done and staged_bytes == chunk.offset + len(chunk.data):
            self._staged = head_of(chunk)
        if self._staged is not None:
            self._try_install(self._staged)

    def _try_install(self, head: SnapshotHead) -> None:
        """Switch to a completely staged snapshot. No commit may be under way."""
        self._staged = None
        if self._core.snapshot_install(head.last_index, head.last_term):
            # The rows are decoded on the disk's thread, too, since there may be very many sessions.
            self._run(
                lambda: self._machine.decode_rows(self._storage.install(head)),
                lambda decoded: self._installed(head, decoded),
            )

    def _installed(self, head: SnapshotHead, decoded: Any) -> None:
        self._storage.installed(head)
        self.snapshots_installed += 1
        self._events.add("snapshot installed", index=head.last_index)
        self.receiver.forget(head.last_index)
        self._to_apply.clear()  # The snapshot includes these entries.
        self._pairs.forget()
        self._applied_bytes = self._applied_writes = 0
        self._machine.restore(decoded, head.last_index)
        self.applied()
        self._core.snapshot_installed(head.last_index, head.configuration)
