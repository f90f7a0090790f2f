"""The source's leader in a split: copies the moving keys while it serves them, fences them, and hands them over.

    1. Attempt     the managers raise the map's epoch to e, and tell only this leader; it wipes the target
    2. Copy        it sends the pairs, notes which of them change, and sends those again until few remain
    3. Fence       its group stops serving the moving keys, for the rest of epoch e
    4. Hand over   it sends the last changes, the group time, the token counter and the leases
    5. Publish     the target's leader reports that, and the managers change the map if the epoch is still e
    6. Purge       the source deletes the pairs that have moved

Whatever else raises the epoch aborts the attempt, and lifts its fence. So every failure has the same remedy, a new
attempt, and a leader keeps nothing that its successor would need. `intake` is the target's side.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from itertools import count
from typing import Any, Protocol, TypeVar

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger

from madkv.errors import Busy, MadKVError, NotLeader, OutOfSpace, shown
from madkv.limits import KIB
from madkv.model.ranges import KeyRange
from madkv.model.settings import port_offset, shifted
from madkv.node.replica_host import Owner, ReplicaHost
from madkv.replica.proposals import result_of
from madkv.replica.space import TIGHT_FLUSH_ROWS
from madkv.rpc.client import CONNECTION_ERRORS, RPCClientProtocol, dial
from madkv.server.registration import Assignment, Registration
from madkv.state.operations import Fence, Purge
from madkv.state.read_plans import Accesses, Span
from madkv.state.state_machine import StateMachine
from madkv.storage.records import Damaged
from madkv.tls import check_hello
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.changes import Change
from madkv.wire.features import SPREAD_LEVEL
from madkv.wire.handover import ATTACH, CLOCK, GONE, LEASE, PAIR, WIPE, Record
from madkv.wire.transactions import token_at
from madkv.wire.ttls import LEASED, NO_TTL

BATCH_RECORDS, BATCH_BYTES = 1000, 256 * KIB
"""A batch, which becomes one entry of the target, ends with the record that reaches either limit."""
CHANGED_KEYS_MAX = 250_000
"""An attempt fails if this many copied keys wait to be sent again. That bounds its memory."""
WAIT_SECONDS_MAX, POLL_SECONDS = 3.0, 0.005
"""How long an attempt waits for the managers, the target or prepared transactions, and how often it checks."""
RETRY_SECONDS = 0.5
"""The pause after a failed attempt, and between two checks of an obstacle."""
MANAGERS_SILENT_SECONDS_MAX = 1.0
"""Only the managers can end a fence. So it begins only if they have responded this recently."""
TOKEN_GAP = 1 << 20
"""The target's token counter starts at least this far above the source's. A write that is rerouted to the target may
name a lease of the source, and must not find another lease with that number.
"""

T = TypeVar("T")


class SourceNode(Owner, Protocol):
    """The part of a server that its Splitter uses."""

    registration: Registration


class Splitter:
    """Runs one attempt or purge at a time, while its replica is the leader."""

    log = Logger()
    _assignment: Assignment

    def __init__(self, node: SourceNode, host: ReplicaHost) -> None:
        assert isinstance(host.fsm, StateMachine)
        self._node, self._host, self._fsm, self._clock = node, host, host.fsm, node.reactor
        self._running: Deferred[None] = succeed(None)
        self._answered_at = self._retry_at = 0.0
        self._asks_to_raise = self._granted = 0  # epochs; see `_raise_epoch`
        self._purged_from: bytes | None = None  # no pair is left from this key on
        self._waits_for, self._copied_bytes = "", 0

    def stop(self) -> None:
        """Give up, because the leader has changed or the server is stopping."""
        self._running.cancel()

    def report(self) -> dict[str, int | str]:
        """Return the fields for Register."""
        return {"attempt": self._asks_to_raise, "copied": self._copied_bytes, "waits_for": self._waits_for}

    def follow(self, assignment: Assignment) -> None:
        """As the leader, do what the managers' latest response asks for."""
        self._assignment, self._answered_at = assignment, self._clock.seconds()
        self._granted = assignment.attempt or self._granted
        if assignment.split and self._fsm.level < SPREAD_LEVEL:
            self._waits_for = "its format level is too low: run `madkv finish-upgrade`"
        elif self._running.called and (assignment.split or self._fsm.is_split):
            self._running = Deferred.fromCoroutine(self._run(assignment))

    async def _run(self, assignment: Assignment) -> None:
        published = assignment.ownership
        try:
            if self._fsm.ownership.epoch == published.epoch and self._fsm.ownership != published:
                await self._raise_epoch(published.epoch)  # This lifts the fence of a failed attempt.
            elif self._fsm.is_split and published.end and published.end != self._purged_from:
                await self._purge(published.end)
            elif not assignment.split:
                self._waits_for = ""
            elif assignment.target and self._clock.seconds() >= self._retry_at:
                with await self._connect(assignment) as target:
                    await self._attempt(target, assignment)
        except (*CONNECTION_ERRORS, MadKVError) as error:
            self._waits_for, self._retry_at = str(error), self._clock.seconds() + RETRY_SECONDS
            if self._fsm.ownership.ranges != self._assignment.ownership.ranges:
                self._node.registration.hurry()
        except CancelledError:
            self._waits_for = ""
        except Exception:
            self.log.failure("a split failed unexpectedly")
        self._asks_to_raise = self._copied_bytes = 0

    # --- An attempt ---------------------------------------------------------------------------------------------------

    async def _attempt(self, target: RPCClientProtocol, assignment: Assignment) -> None:
        fsm, seconds, group = self._fsm, self._clock.seconds, self._host.group
        moving = KeyRange(assignment.split, assignment.ownership.end)
        # If anything has changed since this assignment, `target` may no longer be the target. The request then fails.
        epoch = await self._raise_epoch(assignment.ownership.epoch)
        send, self._waits_for = partial(self._send, target, epoch), ""
        self.log.info("{group} copies keys to its new partition, in epoch {epoch}", group=group, epoch=epoch)
        rest: bytes | None = b""
        while rest is not None:
            rest = (await send([Record(WIPE, rest).encode()])).get(b"rest")
        copy = _Copy(fsm, self._host.pairs, moving)
        fsm.history.added.append(copy.note)
        try:
            await self._copy(copy, send)
            await self._await_quiet_moment(copy, send, epoch)
            fenced_at = seconds()
            await result_of(self._host.replica.propose, Fence(epoch, moving.start))
            self.log.info("{group} has fenced the moving keys", group=group)
            # These transactions may still write moving keys, or attach keys to moving leases. Later ones cannot.
            prepared = set(fsm.prepared.transactions)
            await self._until(lambda: prepared.isdisjoint(fsm.prepared.transactions), "a transaction is still prepared")
            records = self._read(copy.take_changed)
            while copy.changed:
                await send(records)
                records = self._read(copy.take_changed)
            # Leases go on expiring here. So they are read in the same step as the last changes.
            if why := copy.torn_lease():
                raise Busy(why)
            records += copy.clock_and_leases()
        finally:
            fsm.history.added.remove(copy.note)
        unsent = iter(records)
        while batch := _batch(unsent):
            await send(batch, is_last=batch[-1] is records[-1])
        self._node.registration.hurry()
        await self._until(lambda: fsm.ownership.epoch > epoch, "the managers have not published the new partition")
        line = "the fence of {group} has ended after {seconds:.3f} s"
        self.log.info(line, group=group, seconds=seconds() - fenced_at)

    async def _copy(self, copy: "_Copy", send: Callable[..., Any]) -> None:
        """Send all pairs once. Changed keys go first, so that they cannot pile up."""
        ahead, pages = self._host.replica.read_ahead, count()
        while copy.cursor is not None:
            if len(copy.changed) >= BATCH_RECORDS:
                await send(self._read(copy.take_changed))
                continue
            began, warmed = self._clock.seconds(), Deferred[None]()
            spans = Span(copy.cursor, copy.moving.end, BATCH_RECORDS, BATCH_BYTES).in_bulk(next(pages))
            if ahead and ahead.is_needed() and ahead.warm(Accesses(spans=spans), self, partial(warmed.callback, None)):
                await warmed
            page = self._read(copy.take_page)
            await send(page)
            self._copied_bytes += sum(map(len, page))
            await self._yield_to_clients(began)

    async def _await_quiet_moment(self, copy: "_Copy", send: Callable[..., Any], epoch: int) -> None:
        """Send changes until a fence would be short, and is likely to succeed."""
        transactions, older = self._fsm.prepared.transactions, set(self._fsm.prepared.transactions)
        while self._fsm.ownership.epoch == epoch:
            why = copy.torn_lease() if len(copy.changed) < BATCH_RECORDS else ""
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
            if not is_behind:
                await deferLater(self._clock, RETRY_SECONDS)

    async def _send(self, target: RPCClientProtocol, epoch: int, records: list[bytes], is_last: bool = False) -> Box:
        """Send a batch. One that may have been applied is never repeated, so the target needs no sequence numbers."""
        fields = codec.fields(epoch=epoch, records=b"".join(records), last=is_last or None)
        while True:
            try:
                return await target.call(codec.INGEST, fields)
            except OutOfSpace as error:
                if self._fsm.ownership != self._assignment.ownership:  # Clients must not wait behind the fence.
                    raise
                self._waits_for = str(error)
            await deferLater(self._clock, RETRY_SECONDS)
            self._waits_for = ""

    async def _connect(self, assignment: Assignment) -> RPCClientProtocol:
        """Return a connection to the target's leader. Raises Busy."""
        setup, build = self._node.setup, partial(RPCClientProtocol, self._clock, WAIT_SECONDS_MAX)
        for (partition, number), address in assignment.target.items():
            if number == setup.number and setup.listen is not None:
                address = shifted(setup.listen, port_offset(partition) if setup.port_offset else 0)
            with suppress(*CONNECTION_ERRORS, MadKVError):
                target = await dial(self._clock, address, build, tls=self._node.process.tls, seconds=WAIT_SECONDS_MAX)
                try:
                    hello = await target.call(codec.HELLO, codec.hello_fields(f"s{partition}"))
                    check_hello(target.certified, hello)
                    expected = assignment.cluster.encode(), b"s%d.%d" % (partition, number)
                    if (hello.get(b"cluster"), hello.get(b"node")) != expected:
                        raise Busy("another node responds at its address")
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
            if space.is_pacing:  # A backup pins the pages, so a delete would take space and free none.
                await deferLater(self._clock, RETRY_SECONDS)
                continue
            operation = Purge(TIGHT_FLUSH_ROWS if space.is_tight else BATCH_RECORDS, rest)
            rest = await result_of(self._host.replica.propose, operation)
            await self._yield_to_clients(began)
        self._purged_from, self._waits_for = start, ""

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

    def _read(self, work: Callable[[], T]) -> T:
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
            raise result
        return result


class _Copy:
    """What an attempt still has to send: the pairs from `cursor` on, the `changed` keys before it, and the leases."""

    def __init__(self, fsm: StateMachine, pairs: Any, moving: KeyRange) -> None:
        self._fsm, self._pairs, self.moving = fsm, pairs, moving
        self.cursor: bytes | None = moving.start
        self.changed: dict[bytes, None] = {}
        self._has_overflowed = False

    def note(self, changes: list[Change] | None) -> None:
        """Note an entry's changes.

        Without a list, only deadlines have passed. The target has those, and gets the watermark at the end.
        """
        start, end = self.moving.start, self.moving.end if self.cursor is None else self.cursor
        if len(self.changed) >= CHANGED_KEYS_MAX:
            self._has_overflowed = True
        elif changes:
            self.changed |= {key: None for key, _ in changes if start <= key and (end is None or key < end)}

    def take_page(self) -> list[bytes]:
        """Return the next batch of pairs, and advance the cursor."""

        def records(stored: Iterator[tuple[bytes, bytes]]) -> Iterator[bytes]:
            for key, value in stored:
                self.cursor = key + b"\0"
                yield self._record(key, value)
            self.cursor = None

        with closing(self._pairs.pairs(self.cursor, self.moving.end)) as stored:
            return _batch(records(stored))

    def take_changed(self) -> list[bytes]:
        """Return a batch with the current state of changed keys. Raises Busy if some could not be noted."""

        def records() -> Iterator[bytes]:
            while self.changed:
                key, _ = self.changed.popitem()
                yield self._record(key, self._pairs.get(key))

        if self._has_overflowed:
            raise Busy("the moving keys change faster than they are copied")
        return _batch(records())

    def _record(self, key: bytes, value: bytes | None) -> bytes:
        if value is None:
            return Record(GONE, key).encode()
        deadline = self._fsm.expiry.stored_deadline(key) or self._fsm.leases.deadline_of(key)
        return Record(PAIR, key, value, (NO_TTL if deadline == LEASED else deadline, 0, 0)).encode()

    def torn_lease(self) -> str:
        """Describe a lease that the split would tear apart; empty if there is none.

        A client renews a lease in the group that owns its home, so all of its keys must end up there.
        """
        for _, lease in self._fsm.leases.granted():
            if not lease.home:
                return "a lease has not been renewed since `madkv finish-upgrade`"
            moves = lease.home in self.moving
            for key in lease.keys:
                if (key in self.moving) != moves:
                    return f"one lease holds both {shown(lease.home)} and {shown(key)}"
        return ""

    def clock_and_leases(self) -> list[bytes]:
        """Return the records that end the handover."""
        fsm = self._fsm
        token = max(fsm.leases.token + TOKEN_GAP, token_at(time.time()))
        records = [Record(CLOCK, numbers=(fsm.time_ms, fsm.expiry.watermark_ms, token))]
        for number, lease in fsm.leases.granted():
            if lease.home in self.moving:
                records.append(Record(LEASE, lease.home, lease.owner, (number, lease.ttl_ms, lease.expiry_ms)))
                records += [Record(ATTACH, key, numbers=(number, *place)) for key, place in lease.keys.items()]
        return [record.encode() for record in records]


def _batch(records: Iterator[bytes]) -> list[bytes]:
    """Take one batch from the iterator."""
    batch, size_bytes = [], 0
    for record in records:
        batch.append(record)
        size_bytes += len(record)
        if len(batch) >= BATCH_RECORDS or size_bytes >= BATCH_BYTES:
            break
    return batch
