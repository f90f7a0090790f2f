"""One cycle of a replica: takes what the core has ready, and sends, saves and applies it.

`cycles.py` decides when. The next commit accumulates while the current one is written (group commit).
"""

from collections.abc import Callable, Sequence

import attrs

from madkv.raft.core import Persist, RaftCore
from madkv.raft.messages import Message
from madkv.replica.applier import Applier
from madkv.replica.broadcast_timer import BroadcastTimer
from madkv.replica.cycles import READ_CYCLE, Cycles
from madkv.replica.disk_work import DiskWork
from madkv.replica.leader_watch import LeaderWatch
from madkv.replica.overlap import Overlap
from madkv.replica.proposals import Proposals
from madkv.replica.proposer import Proposer, not_leader
from madkv.replica.reads import Read, Reads
from madkv.replica.snapshot_transfer import SnapshotStreams
from madkv.replica.space import Space


@attrs.define(eq=False, slots=False, kw_only=True)
class ReadyHandler:
    """Carries out the output of one replica's core."""

    _core: RaftCore
    _send: Callable[[Sequence[Message]], None]
    _cycles: Cycles
    _leaders: LeaderWatch
    _proposals: Proposals
    _proposer: Proposer
    _overlap: Overlap
    _broadcast_timer: BroadcastTimer
    _disk_work: DiskWork
    _space: Space
    _streams: SnapshotStreams
    _applier: Applier
    _reads: Reads
    has_failed: bool = False
    """Whether the replica has stopped after a fatal error."""

    def handle(self) -> None:
        """Take one Ready, and carry it out. The core advances when the disk reports that it has saved."""
        core, disk_work, applier = self._core, self._disk_work, self._applier
        if self._proposals.queued and core.commit_index == core.log.last_index:
            self._proposer.propose_next_batch()  # All earlier entries are committed.
        if self._overlap.interval_seconds:
            self._overlap.start_due()
        if applier.waiting:
            ready = core.ready(takes_entries=False, takes_persist=not (disk_work.is_busy or applier.holds_log()))
        else:
            ready = core.ready(takes_persist=not disk_work.is_busy)
        # Queue these at once. A callback may stop this replica, which must then fail all released reads.
        if ready.committed:
            applier.add(ready.committed)
        if ready.reads:
            self._reads.released += ready.reads

        # 1. Send, because other replicas are waiting. The core holds back the messages that depend on the disk.
        if ready.messages:
            self._send(ready.messages)
            if self._broadcast_timer.timer.pending is None and core.leading is not None:
                self._broadcast_timer.watch(core.leading)
        if core.led_term != self._proposer.term:
            self._leaders.check()
        for chunk in ready.chunks:
            if self._space.has_room_for(chunk):
                disk_work.receiver.add(chunk)
        for to in ready.snapshots_wanted:
            self._streams.start(to)

        # 2. Save. A flush must include the entries that its tables reflect, so it starts before more are applied.
        has_saved = False
        if ready.persist is not None or disk_work.is_flush_due or disk_work.receiver.waiting:
            has_saved = self._save(ready.persist)
            if self.has_failed:
                return  # No caller may be notified.

        # 3. Apply the committed entries, which answers their proposals. Then answer the reads.
        if applier.waiting:
            applier.apply()
        if (self._reads.released or self._reads.due) and self._reads.answer_some():
            self._cycles.yield_to_reactor()
        for request in ready.refused_reads:
            assert isinstance(request, Read)
            self._proposals.notify(request.released, not_leader(core))

        # 4. Advance to the next Ready, if there is more to do.
        if core.leading is not None and core.leading.has_more_to_send:
            self._cycles.schedule()
        if has_saved and self.has_work:
            self._cycles.wake()

    def _save(self, persist: Persist | None) -> bool:
        """Start the disk's next commit. Return whether it has already completed."""
        core, disk_work = self._core, self._disk_work
        takes_long = disk_work.begin(persist)
        if self.has_failed:
            return False
        is_done = not disk_work.is_busy
        if takes_long and core.leading is not None:
            core.leading.broadcast_batch()  # The batch must not wait for this disk.
            self._cycles.wake()
        if is_done and persist is not None and not self._cycles.is_stopped:
            # Acknowledge before applying: the leader is waiting for the acknowledgement, but not for the apply.
            if core.outbox:
                self._send(core.take_messages())
            if core.applied_index < core.commit_index:
                self._applier.add(core.take_committed())
        return is_done

    @property
    def has_work(self) -> bool:
        """Whether a cycle would have anything to do now that the disk is idle.

        Usually it would not: a batch commits once both the leader and the first follower have written it, so only the
        later of these two events needs a cycle.
        """
        core, disk_work = self._core, self._disk_work
        return bool(
            core.has_ready
            or self._applier.waiting
            or disk_work.is_flush_due
            or bool(disk_work.receiver.waiting)
            or (self._proposals.queued and core.commit_index == core.log.last_index)
        )

    def handle_reads(self) -> bool:
        """Serve the released reads, or else start a round for the waiting ones. Return False if that needs a Ready."""
        core = self._core
        leading = core.leading
        if (
            leading is None  # The reads must be refused.
            or leading.batch_end != core.log.last_index  # The same reply may have confirmed a membership change.
            or self._overlap.interval_seconds
        ):
            return False
        if released := core.take_released_reads():
            self._reads.released += released
            if self._reads.answer_some():
                self._cycles.yield_to_reactor()
            elif leading.reads.waiting:
                # The next round waits for one reactor iteration, so that requests that have arrived meanwhile share it.
                self._cycles.schedule(READ_CYCLE)
        else:
            leading.reads.start_round()
            if core.outbox:
                self._send(core.take_messages())
            if core.has_released_reads:  # A sole voter's round needs no reply.
                self._cycles.schedule()
        return True
