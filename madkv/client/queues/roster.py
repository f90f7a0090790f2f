"""One life of a worker: its lease, its view of the other workers, and the return of dead workers' jobs.

Every claim checks the worker's key `alive`. Once the lease has taken that key away, the worker can claim nothing more,
so any other worker may return its jobs. Its mark is deleted last, so the work is finished even if that one dies too.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from madkv.client.coordination.leases import AsyncLease
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.watched_range import BatchedChanges
from madkv.client.coordination.watches import Change, Watch
from madkv.client.core.groups import ignore_result
from madkv.client.core.inflight import CallsInFlight
from madkv.client.queues.stored import ALIVE, StoredQueue, commit, job_at
from madkv.errors import Abandoned, MadKVError, shown

RETRY_SECONDS = 1.0
"""The pause after an error in background work."""
STAGGER_SECONDS = 0.02
"""Each worker lengthens the random pause before a dead one's jobs are returned by this much, so that one does it."""


class WorkerLease(AsyncLease):
    """A worker's lease. If the program drops its queue, the lease is revoked like any other."""

    @property
    def shown(self) -> str:
        return "the lease of a queue's worker"


class Roster:
    """A registered worker, and the workers that it knows of."""

    def __init__(self, calls: CallsInFlight, queue: StoredQueue, on_change: Callable[[], object]) -> None:
        """`on_change` is called when `is_lost` turns True."""
        self._ops, self._queue, self._on_change = StoreOps(calls), queue, on_change
        self.worker = calls.driver.new_client_id()[:8].hex().encode()
        self.alive = queue.workers + self.worker + ALIVE
        self.is_lost = False
        """Whether the store has ended this worker's lease."""
        self._watch = Watch(lambda: calls, BatchedChanges(None, None, queue.workers))
        self._marked: set[bytes] = set()
        self._living: set[bytes] = set()
        self._stop: Callable[[], object] = lambda: None

    @property
    def peers(self) -> int:
        """The number of other living workers."""
        return max(0, len(self._living) - 1)

    async def register(self, lease: WorkerLease) -> None:
        """Write this worker's keys, return the jobs of dead workers, and begin to follow the others."""
        await lease._put(self.alive, b"")
        await commit(self._ops, {}, {self._queue.workers + self.worker: b""})
        self._note(await anext(self._watch))
        for worker in sorted(self._marked - self._living):  # now, because a script may leave once the queue is empty
            await self._bury(worker)
        self._stop = self._ops.driver.start(self._follow(), ignore_result).cancel

    def _note(self, changes: list[Change]) -> None:
        for key, value in changes:
            if key is None:
                self._marked, self._living = set(), set()
            elif self._queue.owns(key):
                workers = self._living if key.endswith(ALIVE) else self._marked
                (workers.discard if value is None else workers.add)(key[len(self._queue.workers) :].removesuffix(ALIVE))
        if self.worker not in self._living and not self.is_lost:
            self.is_lost = True
            self._on_change()

    async def _follow(self) -> None:
        """Return the jobs of each worker that dies, until this one is among them."""
        ops = self._ops
        while (dead := sorted(self._marked - self._living)) or not self.is_lost:
            try:
                if not dead:
                    self._note(await anext(self._watch))
                    continue
                await ops.pause(STAGGER_SECONDS * self.peers * ops.random())
                for worker in dead:
                    await self._bury(worker)
            except Abandoned:
                return
            except MadKVError:  # Claims meet the same error, and report it.
                await ops.pause(RETRY_SECONDS)
        await self._watch.close()

    async def _bury(self, worker: bytes) -> None:
        mark = self._queue.workers + worker
        # If a split lies between its two keys, the watch may have reported them in the wrong order.
        if await self._ops.get(mark + ALIVE) is not None:
            self._living.add(worker)
            return
        if await self._ops.get(mark) is not None and (count := await self._clear(worker, is_crash=True)):
            jobs = f"{count:,} job{'s' * (count > 1)}"
            self._ops.notice(f"a worker of the queue {shown(self._queue.name)} has lost its lease, and with it {jobs}")
        self._marked.discard(worker)

    async def _clear(self, worker: bytes, is_crash: bool) -> int:
        """Remove all traces of a worker whose lease has ended. Return how many of its jobs this has returned."""
        ops, queue = self._ops, self._queue
        count = await self._return_jobs(worker, is_crash)
        places = [key async for page in queue.pages(ops, queue.idle) for key, _ in page if key.endswith(worker)]
        await commit(ops, {}, dict.fromkeys([queue.workers + worker, *places]))
        return count

    async def _return_jobs(self, worker: bytes, is_crash: bool) -> int:
        ops, queue, count = self._ops, self._queue, 0
        move = partial(queue.fail, is_crash=True) if is_crash else queue.give_back
        async for page in queue.pages(ops, queue.taken + worker + b"/"):
            count += sum(await ops.driver.gather([move(ops, job_at(*pair)) for pair in page]))
        return count

    async def leave(self, lease: WorkerLease) -> None:
        """Return this worker's jobs without counting a failure, and release its lease."""
        self._stop()
        try:
            await self._watch.close()
            await self._return_jobs(self.worker, is_crash=False)
        finally:
            await lease.release()
        # If the lease is still there, a delayed claim may yet succeed. The other workers then need the mark.
        with suppress(MadKVError):
            if await self._ops.get(self.alive) is None:
                await self._clear(self.worker, is_crash=False)
