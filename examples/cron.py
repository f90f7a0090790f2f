"""A cron service for Twisted. Start a copy on each machine: the elected one runs the jobs.

cron.tac starts it, test_cron.py tests it, and docs/use/twisted.md explains all three.
"""

from collections.abc import Callable
from typing import Any

from twisted.application.internet import TimerService
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.logger import Logger

from madkv import (
    Change,
    DeferredTransaction,
    ElectionService,
    LockLost,
    RegistrationService,
    StoreService,
    TwistedClient,
    TwistedLock,
    WatchService,
)

JOBS = b"cron/jobs/"
TTL_SECONDS = 5

log = Logger()


class Cron(StoreService):
    """Calls `run_job(job, token)` for each key `cron/jobs/JOB`, whose value is an interval in seconds."""

    def __init__(self, store: TwistedClient, clock: Any, name: str, run_job: Callable[[bytes, int], object]) -> None:
        super().__init__(store)
        self.clock = clock
        self.run_job = run_job

        RegistrationService(store, f"cron/workers/{name}", "up", TTL_SECONDS).setServiceParent(self)

        self.intervals: dict[bytes, float] = {}
        WatchService(store.watch(prefix=JOBS), self.job_changed).setServiceParent(self)

        self.election = ElectionService(store, "cron/leader", TTL_SECONDS, value=name)
        self.election.setServiceParent(self)
        timer = TimerService(1, self.tick)
        timer.clock = clock
        timer.setServiceParent(self.election)

    def job_changed(self, change: Change) -> None:
        if change.key is None:  # a start marker: all jobs follow
            self.intervals.clear()
        elif change.value is None:
            self.intervals.pop(change.key.removeprefix(JOBS), None)
        else:
            self.intervals[change.key.removeprefix(JOBS)] = float(change.value)

    async def tick(self) -> None:
        lock = self.election.lock
        assert lock is not None
        for job, interval in list(self.intervals.items()):
            try:
                is_due: Deferred[bool] = self.store.transact(claim, lock, job, interval, self.clock.seconds())
                if await is_due:
                    await maybeDeferred(self.run_job, job, lock.token)
            except LockLost:
                return
            except Exception:  # An error would stop the timer.
                log.failure("job {job} has failed", job=job)


async def claim(txn: DeferredTransaction, lock: TwistedLock, job: bytes, interval: float, now: float) -> bool:
    """Return whether a job is due. If so, schedule the next run, or raise LockLost if this process no longer leads."""
    if now < float(await txn.get(b"cron/due/" + job) or 0):
        return False
    txn.check(lock)
    txn.put(b"cron/due/" + job, str(now + interval))
    return True
