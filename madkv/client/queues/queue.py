"""What `store.queue` returns."""

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Self

from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.transaction_base import Transaction
from madkv.client.core.inflight import CallsInFlight
from madkv.client.queues.stored import Job, QueueCounts, StoredQueue, check_delay, check_held, commit, write
from madkv.client.queues.worker import Claims, Worker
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


class AsyncQueue(Queue):
    """The asyncio client's queue. Await its methods, which BlockingQueue describes."""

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
        await self.close()

    async def put(
        self, value: bytes | str, delay: float | timedelta = 0, priority: int = 0, txn: Transaction | None = None
    ) -> str:
        """Add a job, and return its id. With `txn`, it is added when that transaction commits."""
        calls = self._current_calls()
        job_id, changes = self._stored.new_job(value, delay, priority, calls.driver.new_client_id())
        if txn is None:
            await calls.limited(commit(StoreOps(calls), {}, changes))
        else:
            write(txn, changes)
        return job_id

    async def take(self, count: int = 1, wait: float | timedelta | None = None) -> list[Job]:
        """Wait for a job, and return up to `count` of them; none after `wait` seconds. Cancelling this loses no job."""
        seconds = check_take(count, wait)
        return await self._worker_on(self._current_calls()).take(Claims(), count, seconds)

    async def done(self, job: Job, txn: Transaction | None = None) -> bool:
        """Delete a job. If this worker has lost it, return False, or with `txn` raise LeaseLost."""
        self._stored.check_job(job)
        worker = self._worker_on(calls := self._current_calls())
        if txn is None:
            return await calls.limited(worker.settle(job, self._stored.finish))
        worker.forget(job)
        check_held(job, await txn.get(job.key))
        write(txn, self._stored.finishing(job))
        return True

    async def retry(self, job: Job, delay: float | timedelta = 0) -> bool:
        """Count a failure, and return a job to the queue. Return False if this worker has lost it."""
        self._stored.check_job(job)
        fail, calls = partial(self._stored.fail, delay=check_delay(delay)), self._current_calls()
        return await calls.limited(self._worker_on(calls).settle(job, fail))

    async def counts(self) -> QueueCounts:
        """Count the jobs in each state, and the workers."""
        return await self._stored.counts(StoreOps(self._current_calls()))

    async def failed(self, limit: int | None = 100) -> list[Job]:
        """Return the oldest jobs that were set aside."""
        return await self._stored.failed_jobs(StoreOps(self._current_calls()), limit)

    async def requeue(self, id: str | None = None) -> int:
        """Make the failed job with this id ready again, or all failed jobs. Return their number."""
        return await self._stored.requeue(StoreOps(self._current_calls()), id)

    async def purge(self, id: str | None = None, *, failed: bool = False, waiting: bool = False) -> int:
        """Delete the failed job with this id, or with `failed` all failed jobs, or with `waiting` those that wait."""
        check_purge(id, failed, waiting)
        return await self._stored.purge(StoreOps(self._current_calls()), id, waiting)

    async def close(self) -> None:
        """Return the jobs that this worker still has, without counting a failure."""
        if self._worker is not None and self._worker.calls is self._current_calls():
            await self._worker.close()
