"""The source's leader in a split: copies the moving keys while it serves them, fences them, and hands them over.

    1. Attempt     the managers raise the map's epoch to e, and tell only this leader
    2. Copy        it wipes the target, sends the pairs, verifies its sums, and sends what changes until little remains
    3. Fence       its group stops serving the moving keys, for the rest of epoch e
    4. Hand over   it sends the last changes, the group time, the token counter and the leases
    5. Publish     the target's leader reports that, and the managers change the map if the epoch is still e
    6. Purge       the source deletes the pairs that have moved

Whatever else raises the epoch aborts the attempt, and lifts its fence. So every failure has the same remedy, a new
attempt. That needs a fence and a handover of its own, but goes on with the pairs that this leader has copied
(`split_copy`). A leader keeps nothing that its successor would need. `intake` is the target's side.
"""

from bisect import bisect_right
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger

from madkv.errors import Busy, MadKVError, NotLeader, OutOfSpace
from madkv.model.node_id import parse_node
from madkv.model.ranges import KeyRange
from madkv.model.status import Status
from madkv.node.dialling import connect_to
from madkv.node.replica_host import Owner, ReplicaHost
from madkv.replica.proposals import result_of
from madkv.replica.space import TIGHT_FLUSH_ROWS
from madkv.rpc.client import CONNECTION_ERRORS, RPCClientProtocol
from madkv.rpc.protocol import Priority
from madkv.server.job_throttle import JobThrottle
from madkv.server.registration import Registration
from madkv.server.split import split_copy
from madkv.server.split.split_copy import Copy, work_in
from madkv.server.txn.footprints import NO_END
from madkv.server.txn.turns import TurnQueue
from madkv.state.operations import Fence, Purge
from madkv.state.read_plans import Span
from madkv.state.state_machine import StateMachine
from madkv.storage.records import Damaged
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.handover import WIPE, Record
from madkv.wire.registration import Assignment

WAIT_SECONDS_MAX, POLL_SECONDS = 3.0, 0.005
"""How long an attempt waits for the managers, the target or prepared transactions, and how often it checks."""
RETRY_SECONDS = 0.5
"""The pause after a failed attempt, and between two checks of an obstacle."""
MANAGERS_SILENT_SECONDS_MAX = 1.0
"""Only the managers can end a fence. So it begins only if they have responded this recently."""


class SourceNode(Owner[StateMachine], Protocol):
    """The part of a server that its Splitter uses."""

    registration: Registration


class Splitter:
    """Runs one attempt or purge at a time, while its replica is the leader."""

    log = Logger()
    _assignment: Assignment

    def __init__(self, node: SourceNode, host: ReplicaHost[StateMachine], turns: TurnQueue) -> None:
        self._node, self._host, self._fsm, self._clock = node, host, host.fsm, node.reactor
        self._new_throttle = partial(JobThrottle, self._clock, turns, credit_max=split_copy.BATCH_BYTES)
        self._throttle = self._new_throttle()
        self._running: Deferred[None] = succeed(None)
        self._answered_at = self._retry_at = 0.0
        self._asks_to_raise = self._granted = 0  # epochs; see `_raise_epoch`
        self._purged_from: bytes | None = None  # no pair is left from this key on
        self._waits_for = ""
        self._copy: Copy | None = None
        self._moved_pages: list[bytes] = []  # the `page_starts` of this leader's last handover
        self._purging_at: bytes | None = None

    def stop(self) -> None:
        """Give up, because the leader has changed or the server is stopping."""
        self._running.cancel()
        self._discard_copy()
        self._moved_pages = []
        self._purging_at = None

    @property
    def facts(self) -> Status:
        """The progress of a verification or a purge. In `waits_for`, the managers would take it for an obstacle."""
        if self._purging_at is not None:
            pages = self._moved_pages
            percent = 100 * (bisect_right(pages, self._purging_at, lo=1) - 1) // len(pages) if pages else None
            return {"split_purged_percent": percent}
        if self._copy is not None and self._copy.cursor is None and not self._copy.is_verified:
            return {"split_verified_percent": self._copy.verification.percent}
        return {}

    def report(self) -> dict[str, int | str]:
        """Return the fields for Register."""
        copied_bytes = 0 if self._copy is None else self._copy.copied_bytes
        return {"attempt": self._asks_to_raise, "copied": copied_bytes, "waits_for": self._waits_for}

    def follow(self, assignment: Assignment) -> None:
        """As the leader, do what the managers' latest response asks for."""
        self._assignment, self._answered_at = assignment, self._clock.seconds()
        self._granted = assignment.attempt or self._granted
        if self._running.called and (assignment.split or self._fsm.is_split or self._copy):
            self._running = Deferred.fromCoroutine(self._run(assignment))

    async def _run(self, assignment: Assignment) -> None:
        published = assignment.ownership
        if not assignment.split:
            self._discard_copy()
        try:
            if self._fsm.ownership.epoch == published.epoch and self._fsm.ownership != published:
                await self._raise_epoch(published.epoch)  # This lifts the fence of a failed attempt.
            elif self._fsm.is_split and published.end and published.end != self._purged_from:
                await self._purge(published.end)
            elif not assignment.split:
                self._waits_for = ""
            elif assignment.target and self._clock.seconds() >= self._retry_at:
                target = await self._connect(assignment)
                target.prioritise(Priority.JOB)
                with target:
                    await self._attempt(target, assignment)
        except (*CONNECTION_ERRORS, MadKVError) as error:
            self._waits_for, self._retry_at = str(error), self._clock.seconds() + RETRY_SECONDS
            if self._fsm.ownership.ranges != self._assignment.ownership.ranges:
                self._node.registration.hurry()
        except CancelledError:
            self._waits_for = ""
        except Exception:
            self.log.failure("a split failed unexpectedly")
            self._discard_copy()
        self._throttle.suspend()
        self._asks_to_raise = 0

    # --- An attempt ---------------------------------------------------------------------------------------------------

    async def _attempt(self, target: RPCClientProtocol, assignment: Assignment) -> None:
        fsm, seconds, group = self._fsm, self._clock.seconds, self._host.group
        moving = KeyRange(assignment.split, assignment.ownership.end)
        # If anything has changed since this assignment, `target` may no longer be the target. The request then fails.
        epoch = await self._raise_epoch(assignment.ownership.epoch)
        copy, self._waits_for = self._copy, ""
        if copy is None or copy.moving != moving:
            self._discard_copy()
            copy = self._copy = Copy(fsm, self._host.pairs, moving, epoch)
            self.log.info("{group} copies keys to its new partition, in epoch {epoch}", group=group, epoch=epoch)
        send = partial(self._send, target, epoch, copy)
        copy.withdraw_handover()
        await send([])
        while copy.wipe_from is not None:
            copy.wipe_from = (await send([Record(WIPE, copy.wipe_from).encode()])).get(b"rest")
        await self._send_pairs(copy, send)
        if not copy.is_verified:  # The purge deletes the other replicas' copies, so this one must have no stale page.
            await self._host.verifier.complete(copy.verification, partial(self._after_verifying_step, copy, send))
            copy.is_verified = True
        while copy.has_old_tombstones:
            await send(copy.take_tombstones())
        await self._await_quiet_moment(copy, send, epoch)
        self._moved_pages = copy.page_starts
        fenced_at = seconds()
        await result_of(self._host.replica.propose, Fence(epoch, moving.start))
        self._throttle.suspend()  # Before the fence, the deferred writes would have become a new backlog.
        self.log.info("{group} has fenced the moving keys", group=group)
        # These transactions may still write moving keys, or attach keys to moving leases. Later ones cannot.
        prepared = set(fsm.prepared.transactions)
        await self._until(lambda: prepared.isdisjoint(fsm.prepared.transactions), "a transaction is still prepared")
        copy.unsent += self._read(copy.take_changed)
        while copy.changed:
            await send([])
            copy.unsent += self._read(copy.take_changed)
        # Leases go on expiring here. So they are read in the same step as the last changes.
        if why := copy.torn_lease():
            raise Busy(why)
        await send(copy.clock_and_leases(), is_last=True)
        self._node.registration.hurry()
        await self._until(lambda: fsm.ownership.epoch > epoch, "the managers have not published the new partition")
        line = "the fence of {group} has ended after {seconds:.3f} s"
        self.log.info(line, group=group, seconds=seconds() - fenced_at)

    def _discard_copy(self) -> None:
        if self._copy is not None:
            self._copy.close()
            self._copy = None
            self._throttle.suspend()
            self._throttle = self._new_throttle()

    async def _send_pairs(self, copy: Copy, send: Callable[..., Any]) -> None:
        """Send all pairs once. Changed keys go first, so that they cannot pile up."""
        warmed = self._warm(copy)
        while copy.cursor is not None:
            await self._send_changed(copy, send)
            await warmed
            began = self._clock.seconds()
            copy.page_starts.append(copy.cursor)
            page = self._read(copy.take_page)
            copy.copied_bytes += sum(map(len, page))
            # Only the reading has kept clients waiting. They have the reactor while the disk and the target work.
            resume_at = 2 * self._clock.seconds() - began
            warmed = self._warm(copy)
            await send(page)
            self._pace_writers(copy, work_in(page))
            await deferLater(self._clock, max(0, min(resume_at - self._clock.seconds(), RETRY_SECONDS)))

    async def _send_changed(self, copy: Copy, send: Callable[..., Any]) -> None:
        while len(copy.changed) >= split_copy.BATCH_RECORDS:
            records = self._read(copy.take_changed)
            await send(records)
            self._pace_writers(copy, work_in(records))

    async def _after_verifying_step(self, copy: Copy, send: Callable[..., Any]) -> None:
        self._pace_writers(copy, split_copy.BATCH_BYTES)  # The step has read at least as much as a batch holds.
        await self._send_changed(copy, send)

    def _pace_writers(self, copy: Copy, work_done: int) -> None:
        keys = copy.moving.start, copy.moving.end or NO_END
        self._throttle.update(keys, done=work_done, added=copy.take_added_work())

    def _warm(self, copy: Copy) -> Deferred[None]:
        """Start to read the pages of the next batch."""
        read_ahead = self._host.replica.read_ahead
        if copy.cursor is None or read_ahead is None:
            return succeed(None)
        step = Span(copy.cursor, copy.moving.end, split_copy.BATCH_RECORDS, split_copy.BATCH_BYTES)
        return read_ahead.prepare(step, self)

    async def _await_quiet_moment(self, copy: Copy, send: Callable[..., Any], epoch: int) -> None:
        """Send changes until a fence would be short, and is likely to succeed."""
        transactions, older = self._fsm.prepared.transactions, set(self._fsm.prepared.transactions)
        while self._fsm.ownership.epoch == epoch:
            why = copy.torn_lease() if len(copy.changed) < split_copy.BATCH_RECORDS else ""
            records = self._read(copy.take_changed)
            is_behind = bool(copy.changed)
            if records:
                await send(records)
            if not older.isdisjoint(transactions):
                why = why or "a transaction is still prepared"
            if self._clock.seconds() - self._answered_at > MANAGERS_SILENT_SECONDS_MAX:
                why = why or "the managers do not respond"
            self._waits_for = why or "the moving keys change faster than they are copied" * is_behind
            if not self._waits_for:
                return
            self._pace_writers(copy, work_in(records))
            if why:  # Deferring writes would not remove this obstacle.
                self._throttle.suspend()
            if not is_behind:
                await deferLater(self._clock, RETRY_SECONDS)

    async def _send(
        self, target: RPCClientProtocol, epoch: int, copy: Copy, records: list[bytes], is_last: bool = False
    ) -> Box:
        """Send these records, after any that are left over. Return the last response."""
        copy.unsent += records
        response: Box = {}
        while batch := copy.next_batch():
            fields = codec.fields(epoch=epoch, records=batch, last=(is_last and not copy.unsent) or None)
            try:
                response, self._waits_for = await target.call(codec.INGEST, fields), ""
            except OutOfSpace as error:
                if self._fsm.ownership != self._assignment.ownership:  # Clients must not wait behind the fence.
                    raise
                self._waits_for = str(error)
                self._throttle.suspend()
                await deferLater(self._clock, RETRY_SECONDS)
                continue
            if b"start_over" in response:
                self._discard_copy()
                raise Busy("the new partition has been replaced")
            copy.acknowledged()
        return response

    async def _connect(self, assignment: Assignment) -> RPCClientProtocol:
        """Return a connection to the target's leader. Raises Busy."""
        for name, address in assignment.target.items():
            with suppress(*CONNECTION_ERRORS, MadKVError):
                target = await connect_to(self._node, parse_node(name), address, WAIT_SECONDS_MAX)
                try:
                    await target.call(codec.INGEST, b"")
                    return target
                except Exception:  # including cancellation
                    target.abort()
                    raise
        raise Busy("the new partition is starting")

    async def _raise_epoch(self, epoch: int) -> int:
        """Have the managers raise the map's epoch, if it is still `epoch`. Return the new one once it is applied here.

        Only the response to the request that has raised it names the new epoch. So no two leaders share an attempt.
        """
        self._asks_to_raise, self._granted = epoch, 0
        self._node.registration.hurry()
        await self._until(lambda: self._assignment.ownership.epoch > epoch, "the managers do not respond")
        self._asks_to_raise = 0
        if self._granted != epoch + 1:
            raise Busy("the store's layout has just changed")
        await self._until(lambda: self._fsm.ownership.epoch > epoch, "the partition does not commit")
        return epoch + 1

    # --- Afterwards ---------------------------------------------------------------------------------------------------

    async def _purge(self, start: bytes) -> None:
        """Delete the pairs from `start` on, which the managers' map gives to other partitions."""
        rest: bytes | None = start
        space, self._waits_for = self._host.replica.space, "it is deleting the keys that its last split has moved"
        while rest is not None:
            began = self._clock.seconds()
            self._purging_at = rest
            operation = Purge(TIGHT_FLUSH_ROWS if space.is_tight else split_copy.BATCH_RECORDS, rest)
            rest = await result_of(self._host.replica.propose, operation)
            await self._yield_to_clients(began)
        self._purged_from, self._waits_for = start, ""
        self._moved_pages = []
        self._purging_at = None

    # --- Waiting and reading ------------------------------------------------------------------------------------------

    def _yield_to_clients(self, began: float) -> Deferred[None]:
        """Pause for as long as the last step has taken. Clients thus keep half of the time, however slow the disks."""
        return deferLater(self._clock, min(self._clock.seconds() - began, RETRY_SECONDS))

    async def _until(self, holds: Callable[[], bool], otherwise: str) -> None:
        deadline = self._clock.seconds() + WAIT_SECONDS_MAX
        while not holds():
            if self._clock.seconds() > deadline:
                raise Busy(otherwise)
            await deferLater(self._clock, POLL_SECONDS)

    def _read[T](self, work: Callable[[], T]) -> T:
        """Run `work` as a read of the replica, which releases its LMDB reader afterwards. Raises MadKVError."""
        replica, results = self._host.replica, list[T | MadKVError]()

        def read(pairs: object) -> None:
            try:
                results.append(pairs if isinstance(pairs, NotLeader) else work())
            except Damaged as error:
                results.append(replica.damage.refusal(error))
            except Busy as error:
                results.append(error)

        replica.peek(b"", read)
        if isinstance(result := results[0], MadKVError):
            self._discard_copy()  # The records that were taken before the error are lost.
            raise result
        return result
