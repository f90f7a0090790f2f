"""Recovery of abandoned cross-partition transactions, run by the leaders of their participants and coordinator.

A participant whose prepared transaction has timed out queries the coordinator, which aborts the transaction unless it
has already committed. A coordinator with an old commit record tells the participants to commit, and then deletes the
record. Every step is idempotent, so recovery is harmless if the client is merely slow, or if several leaders run it
concurrently.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from madkv.client.core.driver import Driver
from madkv.client.core.inflight import CallsInFlight
from madkv.errors import MadKVError
from madkv.limits import SETTLE_STEPS_MAX
from madkv.model.addresses import Address
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.server.txn.lock_waits import LockWaits
from madkv.state.operations import Settle
from madkv.state.owners import is_limited
from madkv.state.prepared import CommitId
from madkv.state.state_machine import StateMachine
from madkv.wire import codec
from madkv.wire.boxes import blob
from madkv.wire.two_phase import FORGET, QUERY_STATUS, RESOLVE_ABORT, RESOLVE_COMMIT, Step, TransactionId, encode_steps

POLL_SECONDS = 1.0
COMMIT_RECORD_SECONDS = 3.0
"""The age of a commit record at which the coordinator resolves the participants. Normally the client does so first."""


class OtherPartitions:
    """A server's client for the leaders of other partitions. It routes requests like any other client."""

    log = Logger()

    def __init__(self, driver: Driver, managers: Callable[[], list[Address]]) -> None:
        """`managers` returns the manager addresses known to the server."""
        self._driver = driver
        self._managers = managers
        self._calls: CallsInFlight | None = None

    async def settle(self, partition: int, steps: list[Step], owner: bytes = b"") -> bytes:
        """Send steps to a partition, retrying until it responds, and return one result per step. See `Settle.owner`."""
        calls = self._calls
        if calls is None:
            calls = self._calls = CallsInFlight(
                self._driver,
                None,
                self._managers(),
                lambda line: self.log.info("transaction recovery: {line}", line=line),
            )
        await calls.ensure_map()
        assert calls.router.map is not None
        if partition >= len(calls.router.map.replicas):
            # A split may have added it. Only the managers' leader can tell that it has not.
            await calls.fetch_latest_map()
        if partition >= len(calls.router.map.replicas):
            return bytes(len(steps))  # a partition that does not exist has committed nothing
        fields = blob(b"steps", encode_steps(steps)) + codec.fields(owner=owner or None)
        answer = await calls.with_retries(partition, lambda: b"", lambda caller: caller.call(codec.SETTLE, fields))
        return codec.take_answer_field(answer, b"answers")

    async def close(self) -> None:
        """Cancel all requests."""
        if self._calls is not None:
            await self._calls.drop()


@attrs.define(eq=False, slots=False, kw_only=True)
class Recovery:
    """Transaction recovery on one server. Active only on a leader that has prepared transactions or commit records."""

    log = Logger()

    _clock: IReactorTime
    _replica: Replica[StateMachine]
    _locks: LockWaits
    _partition: int
    _others: OtherPartitions

    def __attrs_post_init__(self) -> None:
        self._prepared = self._locks.prepared
        self._next: IDelayedCall | None = None
        self._seen: dict[TransactionId | CommitId, float] = {}  # when this leader first saw each one
        self._tasks: dict[tuple[str, int], Deferred[None]] = {}  # by kind and partition
        self._resolved: defaultdict[CommitId, set[int]] = defaultdict(set)  # participants that have committed
        self._prepared.added.append(self.wake)

    def wake(self) -> None:
        """Schedule a poll, after a new prepared transaction or commit record, or a change of leader."""
        if self._next is None:
            self._next = self._clock.callLater(POLL_SECONDS, self._poll)

    async def stop(self) -> None:
        """Cancel all recovery tasks. The next leader takes over."""
        if self.wake in self._prepared.added:
            self._prepared.added.remove(self.wake)
        if self._next is not None:
            self._next.cancel()
            self._next = None
        for work in list(self._tasks.values()):
            work.cancel()
        await self._others.close()

    @property
    def oldest_seconds(self) -> float:
        """Return the age of the oldest prepared transaction or commit record, counted from when this leader first saw
        it; 0 if there is none.
        """
        now = self._clock.seconds()
        return max((now - self._seen.get(each, now) for each in self._unresolved), default=0.0)

    @property
    def _unresolved(self) -> list[TransactionId | CommitId]:
        return [*self._prepared.transactions, *self._prepared.commit_records]

    @property
    def awaited(self) -> list[int]:
        """Return the partitions from which this leader is awaiting a response."""
        return sorted({partition for _, partition in self._tasks})

    def _poll(self) -> None:
        self._next = None
        prepared, now = self._prepared, self._clock.seconds()
        self._locks.observe(self._replica.leads)
        if not self._replica.leads:
            self._seen.clear()
            return
        self._seen = {each: self._seen.get(each, now) for each in self._unresolved}
        if self._seen:
            self.wake()
        queries: defaultdict[tuple[int, bytes], list[TransactionId]] = defaultdict(list)
        for transaction, txn in prepared.transactions.items():
            if now - self._seen[transaction] >= txn.recovery_seconds:
                queries[transaction.partition, self._limited_owner(transaction)].append(transaction)
        resolutions: defaultdict[int, list[CommitId]] = defaultdict(list)
        for commit_id, partitions in prepared.commit_records.items():
            if now - self._seen[commit_id] >= COMMIT_RECORD_SECONDS:
                for partition in partitions:
                    if partition not in self._resolved[commit_id]:
                        resolutions[partition].append(commit_id)
        for (partition, owner), transactions in queries.items():
            query = partial(self._query_coordinator, owner)
            self._start_task((f"query {owner.decode()}", partition), self._in_batches(query, partition, transactions))
        for partition, commit_ids in resolutions.items():
            self._start_task(("resolve", partition), self._in_batches(self._resolve_participant, partition, commit_ids))

    def _limited_owner(self, transaction: TransactionId) -> bytes:
        """Return the owner of a prepared transaction if that is a program with limited rights; otherwise empty.

        A transaction's id names the session of its COMMIT, which a status query fences. A limited program could name
        another's session there, so the query must run on its behalf (`Settle.owner`).
        """
        owner, fsm = self._prepared.owners.get(transaction, b""), self._replica.state_machine
        return owner if is_limited(fsm.rights, owner) else b""

    async def _in_batches(
        self, work: Callable[[int, list[Any]], Awaitable[None]], partition: int, items: list[Any]
    ) -> None:
        """Run `work` on batches of as many transactions as one request can carry."""
        for at in range(0, len(items), SETTLE_STEPS_MAX):
            await work(partition, items[at : at + SETTLE_STEPS_MAX])

    def _start_task(self, key: tuple[str, int], work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine, unless the previous one for this key is still running: its partition may be unreachable."""
        if key in self._tasks:
            work.close()
            return

        def finished(_: Any) -> None:
            self._tasks.pop(key, None)

        running = Deferred.fromCoroutine(work)
        if not running.called:
            self._tasks[key] = running
        running.addErrback(lambda failure: failure.trap(MadKVError, CancelledError))
        running.addErrback(lambda failure: self.log.failure("transaction recovery failed", failure))
        running.addBoth(finished)

    async def _query_coordinator(self, owner: bytes, partition: int, transactions: list[TransactionId]) -> None:
        """Query the coordinator for the status of prepared transactions, and resolve them accordingly."""
        answers = await self._others.settle(partition, [(QUERY_STATUS, each) for each in transactions], owner)
        resolutions = [
            (RESOLVE_COMMIT if has_committed else RESOLVE_ABORT, each)
            for has_committed, each in zip(answers, transactions, strict=True)
        ]
        for batch in self._prepared.divided(resolutions):
            # Pass the owner again: while the query was in flight, another owner may have prepared a transaction with
            # the same id.
            await result_of(self._replica.propose, Settle(batch, owner))

    async def _resolve_participant(self, partition: int, commit_ids: list[CommitId]) -> None:
        """Tell a participant to commit, and delete the commit records that no participant needs any more."""
        await self._others.settle(
            partition, [(RESOLVE_COMMIT, TransactionId(self._partition, *each)) for each in commit_ids]
        )
        forgotten: list[Step] = []
        for commit_id in commit_ids:
            resolved = self._resolved[commit_id]
            resolved.add(partition)
            if resolved.issuperset(self._prepared.commit_records.get(commit_id, ())):
                del self._resolved[commit_id]
                forgotten.append((FORGET, TransactionId(self._partition, *commit_id)))
        if forgotten:
            await result_of(self._replica.propose, Settle(tuple(forgotten)))
