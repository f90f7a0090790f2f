"""The base classes of what `store.queue` returns. blocking/queues.py has the public methods."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Self

from madkv.client.coordination.transaction_base import Transaction
from madkv.client.core.inflight import CallsInFlight, Operation
from madkv.client.queues.stored import Job, StoredQueue
from madkv.client.queues.worker import Claims, Settlement, Worker
from madkv.errors import InvalidArgument
from madkv.limits import EXPIRY_SECONDS_MAX, LEASE_SECONDS_MAX, LEASE_SECONDS_MIN
from madkv.model.arguments import as_seconds, check_seconds


class Queue:
    """A durable work queue, as `store.queue(name)` returns it. Leaving its `with` block closes it.

    With its first `take`, this object becomes a *worker*, which keeps its jobs for as long as the client renews its
    lease. So keep a reference to it. Threads or tasks may share it.
    """

    def __init__(self, name: bytes | str, seconds: float | timedelta, failures_max: int) -> None:
        """Raises InvalidArgument."""
        self._stored = StoredQueue(name, failures_max)
        self._seconds = check_seconds("seconds", seconds, LEASE_SECONDS_MIN, LEASE_SECONDS_MAX)
        self._worker: Worker | None = None

    def __reduce__(self) -> str:
        raise TypeError("a queue's worker belongs to one process, and cannot be copied: call `store.queue` again")

    @property
    def name(self) -> bytes:
        """The queue's name. Its keys start with that and a slash."""
        return self._stored.name

    def _worker_on(self, calls: CallsInFlight) -> Worker:
        """Return the worker, which is a new one after a close or a fork. Call this in the event loop of `calls`."""
        if self._worker is None or self._worker.calls is not calls or self._worker.is_closed:
            self._worker = Worker(calls, self._stored, self._seconds)
        return self._worker


def check_take(count: int, wait: float | timedelta | None) -> float | None:
    """Check the arguments of `take`, and return `wait` in seconds. Raises InvalidArgument."""
    if type(count) is not int or count < 1:
        raise InvalidArgument(f"count must be a whole number from 1 on; it is {count!r}")
    if wait is None or as_seconds(wait) == float("inf"):
        return None
    return check_seconds("wait", wait, 0, EXPIRY_SECONDS_MAX)


def check_purge(job_id: str | None, failed: bool, waiting: bool) -> None:
    """Raise InvalidArgument unless the arguments of `purge` name one choice of jobs."""
    if [job_id is not None, bool(failed), bool(waiting)].count(True) != 1:
        raise InvalidArgument("say which jobs to purge: give either a failed job's id, failed=True or waiting=True")


class AsyncQueueBase(Queue):
    """The asyncio client's queue."""

    def __init__(
        self,
        current_calls: Callable[[], CallsInFlight],
        name: bytes | str,
        seconds: float | timedelta,
        failures_max: int,
    ) -> None:
        super().__init__(name, seconds, failures_max)
        self._current_calls = current_calls

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._call_close()

    def _random_bytes(self) -> bytes:
        return self._current_calls().driver.new_client_id()

    def _call_change[T](self, operation: Operation[T]) -> Awaitable[T]:
        calls = self._current_calls()
        return calls.limited(operation(calls))

    def _call_in_steps[T](self, operation: Operation[T]) -> Awaitable[T]:
        return operation(self._current_calls())

    def _call_get(self, txn: Transaction, key: bytes) -> Awaitable[bytes | None]:
        return txn.get(key)

    def _call_take(self, count: int, seconds: float | None) -> Awaitable[list[Job]]:
        return self._worker_on(self._current_calls()).take(Claims(), count, seconds)

    def _call_settle(self, job: Job, how: Settlement) -> Awaitable[bool]:
        return self._call_change(lambda calls: self._worker_on(calls).settle(job, how))

    def _forget(self, job: Job) -> None:
        self._worker_on(self._current_calls()).forget(job)

    async def _call_close(self) -> None:
        if self._worker is not None and self._worker.calls is self._current_calls():
            await self._worker.close()
