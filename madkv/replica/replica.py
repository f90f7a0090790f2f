"""One replica at work: the loop that feeds RaftCore and does what its Readies say.

Overview. Every event goes into the core: a proposal, a read, a message, a tick, the end of a commit. Then follows a
*turn*, which does everything that the core has ready. `_handle_ready` shows a turn from top to bottom. If commits
take time, the turn comes after the reactor's other work, so that all calls that arrive together share one Ready and one
commit. During a commit, the next one gathers: this is group commit.

Writes gather until everything before them is committed. Then they become one entry for all clients, or one entry for
each write at format level 1.

What a caller is told. `propose` ends with the result when the entry is applied. It ends with NotLeader or Busy if the
write was never in the log, and with Interrupted if it may be in the log and its outcome is not known here. Entries of
the term that this replica leads are its own, and are applied in the order in which it proposed them. Other entries at
the same indexes come from a newer leader: by then, all callers have been told that the leadership was lost.

Related modules: proposals.py has the leader's callers, disk_work.py the work of the disk, reads.py the released reads,
ticks.py the timer, group_time.py the leader's clock, and snapshots.py the snapshots that are being transferred.
"""

from collections import deque
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from madkv.errors import Busy, Interrupted, NotLeader
from madkv.limits import FIRST_ATTEMPT_SECONDS
from madkv.raft.bounds import IDLE_HEARTBEAT_TICKS
from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import RaftCore
from madkv.raft.leadership import Leadership
from madkv.raft.messages import Entry, EntryKind, Heartbeat, Message, SnapshotReply
from madkv.replica.disk import Disk
from madkv.replica.disk_work import DiskWork
from madkv.replica.events import Events
from madkv.replica.group_time import CLOCK_TICKS_MAX, GroupTime
from madkv.replica.interfaces import APPLIED_SLICE_SECONDS, FSM, AppliedPairs, Storage, Tuning
from madkv.replica.proposals import Answered, Proposal, Proposals
from madkv.replica.reads import Read, Reads
from madkv.replica.snapshot_transfer import SnapshotStreams
from madkv.replica.ticks import Ticks
from madkv.state.operations import SINCE, Operation, RaiseLevel, Settle, Tick, WriteBatch, decode, encode
from madkv.state.state_machine import StateMachine
from madkv.wire.writes import Writes

SLICES_WHEN_BEHIND = 8
"""The most slices that one turn applies."""

Soon = Callable[[Callable[[], None]], Any]


class Replica:
    """One replica of a group, with its storage, disk and clock. Call `start` once, and `stop` at the end."""

    log = Logger()

    def __init__(
        self,
        member: Member,
        storage: Storage,
        pairs: AppliedPairs,
        disk: Disk,
        clock: IReactorTime,
        send: Callable[[Sequence[Message]], None],
        draw: Callable[[int], int],
        failed: Callable[[Exception], None],
        tuning: Tuning | None = None,
        machine: FSM | None = None,
        leadership_changed: Callable[[], None] = lambda: None,
        members_changed: Callable[[], None] = lambda: None,
    ) -> None:
        """Continue from the state in the storage. Without a `machine`, the replica uses a StateMachine over the pairs.

        `clock` schedules calls and measures the group's time. Setting the system's clock must not change it: the
        `seconds` of a reactor must be monotonic. `send` posts messages, which may never reach their peers. `draw(n)`
        returns a random number below n. `failed` is called once if this replica cannot continue: it gives no more
        answers, and its process should end. `leadership_changed` is called when another member leads, or this one, or
        none. `members_changed` is called when a change that this replica has proposed as the leader is committed.
        """
        self._tuning = Tuning() if tuning is None else tuning
        self.state_machine: FSM = StateMachine(pairs) if machine is None else machine
        self.state_machine.restore(self.state_machine.decode_rows(storage.sessions()), storage.applied_index)
        self.core = RaftCore(
            member,
            storage,
            storage.hard_state,
            storage.configurations,
            storage.applied_index,
            draw,
            self._tuning.bounds,
        )
        self._storage = storage
        self._pairs = pairs
        self._clock = clock
        self._is_immediate = disk.is_immediate
        self._soon: Soon = getattr(clock, "soon", None) or partial(clock.callLater, 0)
        self._send = send
        self._failed = failed
        self._leadership_changed = leadership_changed
        self._members_changed = members_changed
        self._leader_seen: tuple[int, Member | None] = 0, None
        self.leader_changes = 0
        """The number of changes of the leader, including changes from and to no leader."""
        self.events = Events(clock)
        self._streams = SnapshotStreams(
            self.core, lambda: storage.open_snapshot(self._tuning.chunk_bytes), send, self.events
        )
        self._is_running = False
        self._has_failed = False
        self._ticks = Ticks(clock, self._tuning.tick_seconds, self._ticks_to_next, self._pass, self._tick)
        self._patience: IDelayedCall | None = None
        # RoundRobin.
        self._is_turn_due = False
        self._is_in_turn = False
        self._wants_turn = False
        self._has_time = True
        # As leader.
        self._led_term: int | None = None
        self._time = GroupTime(clock, self.state_machine)
        self._proposals = Proposals(self._tell)
        self._was_slow = False  # whether the last batch took so long that clients may have sent its writes again
        # The output of the core.
        self._reads = Reads(self.state_machine, pairs, clock, self._tuning.reads_slice_seconds)
        self._to_apply: deque[Entry] = deque()
        self._disk_work = DiskWork(
            self.core,
            storage,
            disk,
            self.state_machine,
            pairs,
            self._streams,
            self._to_apply,
            clock,
            self.events,
            self._tuning,
            self._disk_moved,
        )

    # --- Start and stop ---------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Begin to take part. A group of one campaigns at once, since it has no leader to wait for."""
        self._is_running = True
        self._ticks.plan()
        if self.core.configuration.voters == {self.core.member}:
            self.core.campaign()
            self._turn()

    def stop(self) -> None:
        """End this replica. Callers that still wait are told that their outcome is not known."""
        if not self._is_running:
            return
        self.halt()
        self._interrupt_callers()
        for read in [*self.core.drain_reads(), *self._reads.take_all()]:
            assert isinstance(read, Read)
            self._tell(read.released, Interrupted("the server is shutting down"))

    def halt(self) -> None:
        """Stop at once without an answer to any caller, as in a power failure."""
        self._is_running = False
        self._disk_work.is_over = True
        self._ticks.stop()
        if self._patience is not None and self._patience.active():
            self._patience.cancel()
        self._streams.close()

    # --- Calls ------------------------------------------------------------------------------------------------------

    def propose(self, operation: Operation | Writes, answered: Answered, following: Writes | None = None) -> None:
        """Order and apply `operation`. `answered` gets its result or an error, once, possibly before this returns.

        `following` comes directly after a RaiseLevel, and may need the new level. If the leader fails, the group has
        both entries or none, because they are sent and written together.
        """
        if not self._is_running:
            answered(Interrupted("the server is shutting down"))
            return
        bytes_max = self._tuning.uncommitted_bytes_max
        if self._proposals.waiting_bytes >= bytes_max or self._disk_work.unwritten_bytes >= bytes_max:
            answered(Busy("too many writes wait to be committed, or for this replica's disk"))
            return
        if self.core.led_term is None:
            answered(self.not_leader())
            return
        if isinstance(operation, (Writes, Settle)):
            self._proposals.gather(operation, answered)
        else:
            self._propose_queued()  # Writes take effect in the order in which they arrived.
            self._append(operation, [answered])
            if following is not None:
                assert isinstance(operation, RaiseLevel)
                self._append(WriteBatch((following,)), [lambda outcomes: None], operation.level)
        self._wake()

    def _propose_next_batch(self) -> None:
        """Propose what has gathered during the last batch, except for retries of its writes.

        If a batch takes long, clients send its writes again. In another entry, these would take as long.
        """
        last = self._proposals.entries
        if last and self._time.now_ms() - last[-1].time_ms >= FIRST_ATTEMPT_SECONDS * 1000:
            self._was_slow = True
            self._turn_later()  # Apply the batch first, so that retries are recognised.
            return
        if self._was_slow:
            self._was_slow = False
            self._proposals.answer_retries(self.state_machine.recorded)
        self._propose_queued()

    def _propose_queued(self) -> None:
        level, has_long_values = self.state_machine.level, self._storage.has_long_values
        for batch, callers in self._proposals.take_batches(level, has_long_values):
            self._append(batch, callers)

    def _append(self, operation: Operation, callers: list[Answered], level: int = 0) -> None:
        """Append an entry to the log. `level` is that of the group at this entry; 0 for the present one."""
        level = level or self.state_machine.level
        assert SINCE.get(type(operation), 1) <= level, "ask `GroupLevel.require` first"
        time_ms = self._time.now_ms()
        payload = encode(time_ms, operation, level)
        is_level = isinstance(operation, RaiseLevel)
        index = self.core.propose(payload, EntryKind.LEVEL if is_level else EntryKind.OPERATION)
        if index is None:
            for answered in callers:
                self._tell(answered, self.not_leader())
            return
        proposals = self._proposals
        proposals.entries.append(Proposal(index, len(payload), time_ms, operation, callers))
        proposals.waiting_bytes += len(payload)
        self._disk_work.unwritten_bytes += len(payload)

    def read(self, key: bytes, released: Callable[[Any], None], reader: Hashable = None) -> None:
        """Call `released` once, with the pairs at a moment when reading `key` is linearizable, or with an error.

        The pairs may be used only during that call. If there are many readers, they are served round-robin.
        """
        if not self._is_running:
            released(Interrupted("the server is shutting down"))
            return
        leading = self.core.leading
        index = None if leading is None or leading.voting else leading.local_read_index
        if index is not None and index <= self.state_machine.last_applied and not self._is_in_turn:
            self._release_at_once(key, released)
        else:
            self.core.read(Read(key, released, reader))
            self._wake()

    def peek(self, key: bytes, released: Callable[[Any], None]) -> None:
        """Call `released` at once with the pairs as this replica knows them, or with an error if it does not lead.

        They may be older than the last acknowledged write. This is for values that are checked again at a commit.
        """
        if self.core.led_term is None or not self._is_running:
            released(self.not_leader())
        else:
            self._release_at_once(key, released)

    def _release_at_once(self, key: bytes, released: Callable[[Any], None]) -> None:
        """Answer a read in a turn, so that the consequences of the answer come after it."""
        is_within, self._is_in_turn = self._is_in_turn, True
        try:
            self._reads.answer(key, released)
        except Exception as error:
            self.fail(error)
        if is_within:
            return
        self._is_in_turn = False
        if self._is_running:
            self._storage.release_reader()
        if self._wants_turn:
            self._wants_turn = False
            self._wake()

    @property
    def last_applied(self) -> int:
        """The last log entry that the pairs include."""
        return self.state_machine.last_applied

    @property
    def counted(self) -> dict[str, int]:
        """Counters and sizes of waiting proposals and of snapshots."""
        streams = self._streams
        return {
            "proposals_waiting": len(self._proposals),
            "proposal_bytes_waiting": self._proposals.waiting_bytes,
            "applied_bytes_waiting": self._pairs.waiting_bytes,
            "snapshots_under_way": len(streams),
            "snapshots_begun": streams.started,
            "snapshots_sent": streams.completed,
            "snapshots_given_up": streams.given_up,
            "snapshot_bytes_sent": streams.sent_bytes,
            "snapshot_bytes_received": self._disk_work.receiver.received_bytes,
            "snapshots_installed": self._disk_work.snapshots_installed,
        }

    def change_members(self, configuration: Configuration) -> bool:
        """Begin to change the members, by one voter at most. Return False if that is not possible now, or not here."""
        self._ticks.catch_up()
        index = self.core.propose_configuration(configuration) if self._is_running else None
        self._wake()
        return index is not None

    @property
    def leads(self) -> bool:
        """Whether this replica leads its group, as far as it knows."""
        return self.core.led_term is not None

    def transfer_leadership(self, to: Member | None = None) -> bool:
        """Begin to transfer leadership to this voter, or else to the one that has most of the log.

        Return whether the transfer has begun. Proposals are refused until another replica leads or it has failed.
        """
        self._ticks.catch_up()
        began = self._is_running and self.core.transfer_leadership(to)
        self._wake()
        return began

    def receive(self, message: Message) -> None:
        """Process a message from a peer."""
        if not self._is_running:
            return
        core = self.core
        try:
            if self._ticks.ahead > 1:
                self._ticks.catch_up()
            wakes = core.step(message)
            if isinstance(message, SnapshotReply):
                self._streams.replied(message)
            if core.leader is not self._leader_seen[1] or core.term != self._leader_seen[0]:
                self._note_leadership()
            if isinstance(message, Heartbeat) and core.outbox and self._is_running and not self._is_in_turn:
                # A heartbeat usually changes nothing, and its answer needs no turn. The timer is far enough ahead, too.
                self._send(core.take_messages())
                wakes = self._ticks.ahead <= IDLE_HEARTBEAT_TICKS or self._has_work
        except Exception as error:
            self.fail(error)
            return
        if wakes:
            self._wake()

    def _ticks_to_next(self) -> int | None:
        """Return after how many ticks something is due if nothing else happens, or None if nothing will be."""
        if self._disk_work.is_busy or self._has_work or len(self._streams):
            return 1
        ticks, machine = self.core.ticks_to_next, self.state_machine
        if self._led_term is None or machine.tick_due_ms is None:
            return ticks
        return min(ticks or CLOCK_TICKS_MAX, CLOCK_TICKS_MAX if machine.tick_due_ms > machine.time_ms else 1)

    def _pass(self, ticks: int) -> None:
        for _ in range(ticks):
            self._disk_work.tick()
            self.core.tick()

    def _tick(self, ticks: int) -> None:
        try:
            self._pass(ticks)
            self._streams.tick()
            self._note_leadership()
            if self._led_term is not None:
                self._tick_group()
        except Exception as error:
            self.fail(error)
        self._wake()

    # --- RoundRobin
    # ------------------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        """Make sure that a turn follows."""
        if not self._is_running:
            return
        if self._is_in_turn:
            self._wants_turn = True
        elif self._is_immediate:
            self._turn()
        elif not self._is_turn_due:  # as in `_turn_later`, which would be another call for each event
            self._is_turn_due = True
            self._soon(self._turn)

    def _turn(self) -> None:
        self._is_turn_due = False
        self._is_in_turn = self._wants_turn = self._has_time = True
        try:
            if self._ticks.ahead > 1:
                self._ticks.catch_up()
            while self._wants_turn and self._has_time and self._is_running:
                self._wants_turn = False
                self._handle_ready()
        except Exception as error:
            self.fail(error)
        finally:
            self._is_in_turn = False
            if self._is_running:
                self._storage.release_reader()
                if self._ticks.ahead != 1:
                    self._ticks.plan()

    def fail(self, error: Exception) -> None:
        """End this replica without an answer to any caller, since its state may be wrong."""
        if self._is_running:
            self._has_failed = True
            self.halt()
            self._failed(error)

    def _handle_ready(self) -> None:
        core, disk_work = self.core, self._disk_work
        if self._proposals.gathered and core.commit_index == core.log.last_index:
            self._propose_next_batch()  # Everything before them is committed.
        ready = core.ready(takes_entries=not self._to_apply, takes_persist=not disk_work.is_busy)

        # First send what other replicas wait for.
        if ready.messages:
            self._send(ready.messages)
            if self._patience is None and core.leading is not None:
                self._watch_batch(core.leading)
        if core.led_term != self._led_term:
            self._note_leadership()
        for chunk in ready.chunks:
            disk_work.receiver.add(chunk)
        for to in ready.snapshots_wanted:
            self._streams.start(to)

        # A commit with the tables must also contain the log entries that they include. So the commit begins before
        # anything else is applied. Reads are noted before that, too: a caller may stop this replica, which must then
        # answer all of them.
        self._to_apply += ready.committed
        self._reads.released += ready.reads
        has_used_disk = False
        if ready.persist is not None or disk_work.is_flush_due or disk_work.receiver.waiting is not None:
            takes_long = disk_work.begin(ready.persist)
            if self._has_failed:
                return  # No caller may get an answer.
            has_used_disk = not disk_work.is_busy
            if takes_long and core.leading is not None:
                core.leading.broadcast_batch()  # The batch must not wait for this disk.
                self._wants_turn = True
            if has_used_disk and ready.persist is not None and self._is_running:
                # The leader waits for acknowledgements of what is now on disk. No replica waits for what is applied
                # here.
                if core.outbox:
                    self._send(core.take_messages())
                if core.applied_index < core.commit_index:
                    self._to_apply += core.take_committed()

        if self._to_apply:
            self._apply_slice()
            if core.commit_index - self.state_machine.last_applied >= self._tuning.unapplied_entries:
                self._apply_more()
            if not self._to_apply and core.applied_index < core.commit_index:
                self._turn_later()
        if (self._reads.released or self._reads.due) and self._reads.answer_some():
            self._has_time = False  # Reads that callers send in response must wait, too.
            self._turn_later()
        for request in ready.refused_reads:
            assert isinstance(request, Read)
            self._tell(request.released, self.not_leader())

        if core.leading is not None and core.leading.has_more_to_send:
            self._turn_later()
        if has_used_disk and self._has_work:
            self._wants_turn = True

    def _disk_moved(self, error: Exception | None) -> None:
        """Continue after the disk has done a piece of work, whose consequences are in the core."""
        if error is not None:
            self.fail(error)
            return
        if self.core.led_term != self._led_term:
            self._note_leadership()
        if not self._is_in_turn and self._has_work:
            self._wake()

    @property
    def _has_work(self) -> bool:
        """Whether a turn would do anything now that the disk is free.

        Usually it would not. A batch is committed when the leader's disk and the first follower's have written it, so
        only the later one of the two makes a turn necessary.
        """
        core, disk_work = self.core, self._disk_work
        return bool(
            core.has_ready
            or self._to_apply
            or disk_work.is_flush_due
            or disk_work.receiver.waiting is not None
            or (self._proposals.gathered and core.commit_index == core.log.last_index)
        )

    def _watch_batch(self, leading: Leadership) -> None:
        """Send the current batch to all peers if those that were asked first take too long."""
        batch = leading.batch_in_flight
        if batch is not None:
            self._patience = self._clock.callLater(self._tuning.broadcast_after_seconds, self._lose_patience, batch)

    def _lose_patience(self, batch: int) -> None:
        self._patience = None
        leading = self.core.leading
        if leading is None:
            return
        if leading.batch_in_flight == batch:
            leading.broadcast_batch()
            self._wake()
        else:
            self._watch_batch(leading)

    def _turn_later(self) -> None:
        """Continue after the reactor's other work."""
        if not self._is_turn_due and self._is_running:
            self._is_turn_due = True
            self._soon(self._turn)

    def _tell(self, callback: Callable[[Any], None], what: Any) -> None:
        """Call a caller back. If the callback fails, this replica continues."""
        try:
            callback(what)
        except Exception:
            self.log.failure("unexpected error in the callback of a call")

    # --- As leader --------------------------------------------------------------------------------------------------

    def _note_leadership(self) -> None:
        """React to a change of leadership. Call this after each event that may cause one, and before proposals."""
        core = self.core
        if core.leader is not self._leader_seen[1] or (core.leader is not None and core.term != self._leader_seen[0]):
            self._leader_seen = core.term, core.leader
            self.leader_changes += 1
            self.events.add("leader", term=core.term, leader=None if core.leader is None else core.leader.replica)
            self._tell(lambda _: self._leadership_changed(), None)
        leads = core.led_term
        if leads == self._led_term:
            return
        if self._led_term is not None:
            self._interrupt_callers()
        self._led_term = leads
        self._disk_work.unwritten_bytes = 0
        self._time.count_from_applied()

    def _tick_group(self) -> None:
        """As the leader, log the time if leases wait for it and no other entry carries it."""
        now_ms, due_ms = self._time.now_ms(), self.state_machine.tick_due_ms
        if due_ms is not None and now_ms >= due_ms and not self._proposals.entries:
            self._append(Tick(), [lambda result: None])

    def _interrupt_callers(self) -> None:
        self._proposals.end(self.not_leader(), Interrupted("the leadership was lost before the outcome was known"))

    def not_leader(self) -> NotLeader:
        """Return the error of a replica that does not lead."""
        leader = self.core.leader
        if leader is None or leader == self.core.member:
            return NotLeader("this replica does not lead its group; no leader is known")
        return NotLeader(f"this replica does not lead its group; leader: {leader.replica}", leader.replica)

    # --- Applying ---------------------------------------------------------------------------------------------------

    def _apply_slice(self) -> None:
        machine, entries = self.state_machine, self._to_apply
        count_max = self._tuning.applied_per_slice
        seconds = self._clock.seconds
        ends = seconds() + APPLIED_SLICE_SECONDS
        size_bytes = count = 0
        while entries and count < count_max and (not count or seconds() < ends):
            entry = entries.popleft()
            size_bytes += len(entry.payload)
            writes = 1
            if entry.kind is EntryKind.OPERATION or entry.kind is EntryKind.LEVEL:
                proposal = None
                if entry.term == self._led_term:  # This replica's own proposals need not be decoded.
                    proposal = self._proposals.entries.popleft()
                    assert proposal.index == entry.index, "what a leader proposes is applied in that order"
                    time_ms, operation = proposal.time_ms, proposal.operation
                else:
                    time_ms, operation = decode(entry.payload)
                result = machine.apply(entry.index, time_ms, operation)
                if isinstance(result, list):
                    writes = len(result)
                if proposal is not None:
                    self._proposals.answer(proposal, result)
                    if not self._is_running:
                        return
            else:
                machine.skip(entry.index)
                if entry.kind is EntryKind.NOOP and entry.term == self._led_term:
                    # A restarted replica may lead before it has applied the last hours of the log.
                    self._time.count_from_applied()
                elif entry.kind is EntryKind.CONFIGURATION and entry.term == self._led_term:
                    self._tell(lambda _: self._members_changed(), None)
            count += writes
        self._disk_work.applied(size_bytes, count)
        if entries:
            self._turn_later()

    def _apply_more(self) -> None:
        """Apply more slices in this turn, since this replica is far behind.

        One turn may bring more than a slice of new entries. Applying faster than they arrive slows the leader down, so
        that the backlog does not grow.
        """
        for _ in range(SLICES_WHEN_BEHIND - 1):
            if not self._to_apply:
                self._to_apply += self.core.take_committed()
            if not self._to_apply or not self._is_running:
                return
            self._apply_slice()
