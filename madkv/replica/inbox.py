"""Handles the messages from a replica's peers. Each handler returns whether a cycle must follow."""

from collections.abc import Callable, Sequence
from typing import Any

import attrs

from madkv.raft.bounds import IDLE_HEARTBEAT_TICKS
from madkv.raft.core import RaftCore
from madkv.raft.messages import DamageReport, Heartbeat, HeartbeatReply, Message, SnapshotReply, SpaceReport, TimeoutNow
from madkv.replica.apply_lag import ApplyLag
from madkv.replica.cycles import Cycles
from madkv.replica.damage import Damage
from madkv.replica.interfaces import Storage
from madkv.replica.leader_watch import LeaderWatch
from madkv.replica.overlap import Overlap
from madkv.replica.ready import ReadyHandler
from madkv.replica.snapshot_transfer import SnapshotStreams
from madkv.replica.space import Space
from madkv.replica.ticks import Ticks


@attrs.define(eq=False, slots=False, kw_only=True)
class Inbox:
    """One replica's handlers. A message of a kind that is not in `handlers` goes to `step`."""

    _core: RaftCore
    _send: Callable[[Sequence[Message]], None]
    _cycles: Cycles
    _ticks: Ticks
    _ready: ReadyHandler
    _leaders: LeaderWatch
    _overlap: Overlap
    _streams: SnapshotStreams
    _storage: Storage
    _space: Space
    _damage: Damage
    _apply_lag: ApplyLag

    def __attrs_post_init__(self) -> None:
        self.handlers: dict[type[Message], Callable[[Any], bool | None]] = {
            Heartbeat: self._on_heartbeat,
            HeartbeatReply: self._on_heartbeat_reply,
            SnapshotReply: self._on_snapshot_reply,
            SpaceReport: self._on_space_report,
            DamageReport: lambda report: self._damage.reported(report.sender),
            TimeoutNow: lambda offer: not self._apply_lag.is_unfit_to_lead and self.step(offer),
        }

    def step(self, message: Message) -> bool:
        """Pass a message to the core. Most kinds need nothing else."""
        core = self._core
        wakes = core.step(message)
        if core.leader is not self._leaders.leader or core.term != self._leaders.term:
            self._leaders.check()
        return wakes

    def _on_heartbeat(self, message: Heartbeat) -> bool:
        wakes = self.step(message)
        if not self._core.outbox or not self._cycles.is_idle:
            return wakes
        # Fast path: a heartbeat usually changes nothing, so it needs neither a cycle nor a new timer.
        self._send(self._core.take_messages())
        self._space.refresh()
        if self._storage.damage:  # Heartbeats postpone an idle follower's timer.
            self._damage.report()
        return self._ticks.ahead <= IDLE_HEARTBEAT_TICKS or self._ready.has_work

    def _on_heartbeat_reply(self, message: HeartbeatReply) -> bool:
        wakes = self.step(message)
        if self._overlap.timed_round:
            self._overlap.heartbeat_answered()
        # If a read cycle is already scheduled, an earlier reply may have released the reads. This one then brings other
        # work, such as a peer that is back.
        if wakes and self._core.has_released_reads and not self._cycles.is_read_cycle_planned:
            self._cycles.wake_for_reads()
            return False
        return wakes

    def _on_snapshot_reply(self, message: SnapshotReply) -> bool:
        wakes = self.step(message)
        self._streams.replied(message)
        return wakes

    def _on_space_report(self, message: SpaceReport) -> None:
        self._space.received(message)
        if message.declines_snapshot:
            self._streams.declined(message.sender)
