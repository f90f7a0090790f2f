"""Ends transactions across partitions whose clients have stopped, as the leader of a group with parts or decisions.

The group of an old part asks the deciding group. If the transaction has not committed by then, it never will. The group
of an old decision makes the others end their parts, and then forgets the decision. Each step can be repeated, so it is
harmless if the client is only slow, or if several leaders do this at the same time.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from madkv.addresses import Address
from madkv.client.core.driver import Driver
from madkv.client.core.inflight import CallsInFlight
from madkv.errors import MadKVError
from madkv.limits import SETTLE_STEPS_MAX
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.state.operations import Settle
from madkv.state.prepared import CommitId, PreparedTransactions
from madkv.wire import codec
from madkv.wire.boxes import blob
from madkv.wire.two_phase import FORGET, QUERY_STATUS, RESOLVE_ABORT, RESOLVE_COMMIT, Step, TransactionId, encode_steps

POLL_SECONDS = 1.0
COMMIT_RECORD_SECONDS = 3.0
"""How old a decision is when its group ends the parts. Usually the client does this at once."""


class OtherPartitions:
    """The way from a server to the leaders of other partitions. It is that of any client."""

    log = Logger()

    def __init__(self, driver: Driver, managers: Callable[[], list[Address]]) -> None:
        """`managers` returns their addresses, as far as the server knows them."""
        self._driver = driver
        self._managers = managers
        self._calls: CallsInFlight | None = None

    async def settle(self, partition: int, steps: list[Step]) -> bytes:
        """Send steps to a partition until it answers, and return its answers."""
        calls = self._calls
        if calls is None:
            calls = self._calls = CallsInFlight(
                self._driver,
                None,
                self._managers(),
                lambda line: self.log.info("to end transactions across partitions: {line}", line=line),
            )
        await calls.ensure_map()
        assert calls.router.map is not None
        if partition >= len(calls.router.map.replicas):
            return bytes(len(steps))  # it has decided nothing
        fields = blob(b"steps", encode_steps(steps))
        answer = await calls.with_retries(partition, lambda: b"", lambda caller: caller.call(codec.SETTLE, fields))
        return codec.take_answer_field(answer, b"answers")

    async def close(self) -> None:
        """End all calls."""
        if self._calls is not None:
            await self._calls.drop()


@attrs.define(eq=False, slots=False)
class Recovery:
    """The settling of one server. It does something only while there are parts or decisions, and the server leads."""

    log = Logger()

    _clock: IReactorTime
    _replica: Replica
    _prepared: PreparedTransactions
    _partition: int
    _others: OtherPartitions

    def __attrs_post_init__(self) -> None:
        self._next: IDelayedCall | None = None
        self._seen: dict[TransactionId | CommitId, float] = {}  # when this leader has first seen them
        self._works: dict[tuple[str, int], Deferred[None]] = {}  # by their kind and partition
        self._ended: defaultdict[CommitId, set[int]] = defaultdict(set)  # partitions that have ended their parts
        self._prepared.added = self.wake

    def wake(self) -> None:
        """Look again soon, because there is a part or a decision, or another leader."""
        if self._next is None:
            self._next = self._clock.callLater(POLL_SECONDS, self._look)

    async def stop(self) -> None:
        """End all work. The next leader continues."""
        self._prepared.added = _ignore
        if self._next is not None:
            self._next.cancel()
            self._next = None
        for work in list(self._works.values()):
            work.cancel()
        await self._others.close()

    @property
    def oldest_seconds(self) -> float:
        """Return the age of the oldest part or decision, as far as this leader has seen it; 0 without any."""
        now = self._clock.seconds()
        return max((now - self._seen.get(each, now) for each in self._open), default=0.0)

    @property
    def _open(self) -> list[TransactionId | CommitId]:
        return [*self._prepared.transactions, *self._prepared.commit_records]

    @property
    def awaited(self) -> list[int]:
        """Return the partitions that this leader has asked, and that have not answered yet."""
        return sorted({partition for _, partition in self._works})

    def _look(self) -> None:
        self._next = None
        prepared, now = self._prepared, self._clock.seconds()
        if not self._replica.leads:
            self._seen.clear()
            return
        self._seen = {each: self._seen.get(each, now) for each in self._open}
        if self._seen:
            self.wake()
        asks: defaultdict[int, list[TransactionId]] = defaultdict(list)
        for transaction, part in prepared.transactions.items():
            if now - self._seen[transaction] >= part.recovery_seconds:
                asks[transaction.partition].append(transaction)
        ends: defaultdict[int, list[CommitId]] = defaultdict(list)
        for decision, partitions in prepared.commit_records.items():
            if now - self._seen[decision] >= COMMIT_RECORD_SECONDS:
                for partition in partitions:
                    if partition not in self._ended[decision]:
                        ends[partition].append(decision)
        for partition, transactions in asks.items():
            self._work(("ask", partition), self._each(self._ask, partition, transactions))
        for partition, decisions in ends.items():
            self._work(("end", partition), self._each(self._end, partition, decisions))

    async def _each(self, work: Callable[[int, list[Any]], Awaitable[None]], partition: int, what: list[Any]) -> None:
        """Do this work for as many transactions at a time as one call can have."""
        for at in range(0, len(what), SETTLE_STEPS_MAX):
            await work(partition, what[at : at + SETTLE_STEPS_MAX])

    def _work(self, about: tuple[str, int], work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine, unless the last one about the same is still running: its partition may not answer."""
        if about in self._works:
            work.close()
            return

        def ended(_: Any) -> None:
            self._works.pop(about, None)

        running = Deferred.fromCoroutine(work)
        if not running.called:
            self._works[about] = running
        running.addErrback(lambda failure: failure.trap(MadKVError, CancelledError))
        running.addErrback(lambda failure: self.log.failure("the end of a transaction has failed", failure))
        running.addBoth(ended)

    async def _ask(self, partition: int, transactions: list[TransactionId]) -> None:
        """Ask the deciding group about parts, and end them."""
        answers = await self._others.settle(partition, [(QUERY_STATUS, each) for each in transactions])
        ends = [
            (RESOLVE_COMMIT if has_committed else RESOLVE_ABORT, each)
            for has_committed, each in zip(answers, transactions, strict=True)
        ]
        for some in self._prepared.divided(ends):
            await result_of(self._replica.propose, Settle(some))

    async def _end(self, partition: int, decisions: list[CommitId]) -> None:
        """Let a group end its parts of committed transactions. Forget those that have ended everywhere."""
        await self._others.settle(
            partition, [(RESOLVE_COMMIT, TransactionId(self._partition, *each)) for each in decisions]
        )
        forgotten: list[Step] = []
        for decision in decisions:
            ended = self._ended[decision]
            ended.add(partition)
            if ended.issuperset(self._prepared.commit_records.get(decision, ())):
                del self._ended[decision]
                forgotten.append((FORGET, TransactionId(self._partition, *decision)))
        if forgotten:
            await result_of(self._replica.propose, Settle(tuple(forgotten)))


def _ignore() -> None:
    """Do nothing: the server is ending."""
