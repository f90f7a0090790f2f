"""Locks and leases for the asyncio client.

They can cancel their `async with` block when they are lost. They also outlive their event loop, because a synchronous
program may acquire a lock in one `asyncio.run`, and release it in another.
"""

import asyncio
import atexit
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Self
from weakref import WeakSet

from madkv.client.coordination.keeper import Grant, LeaseKeeper, keeper_of, revoke
from madkv.client.coordination.leases import AsyncLease, OnLost, still_running
from madkv.client.coordination.locks import AsyncLock
from madkv.client.coordination.registrations import AsyncRegistration
from madkv.client.coordination.semaphores import AsyncSemaphore
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.user_task import CLEANUP_SECONDS, REPEAT_SECONDS
from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.sync import Waiters
from madkv.client.io.event_loop import Loop
from madkv.errors import InvalidArgument, MadKVError
from madkv.limits import CLOSE_SECONDS_MAX, RELEASE_SECONDS_MAX

CANCEL = "cancel"

_to_release: "set[SuspendedLeases]" = set()
"""The leases that no event loop is renewing, including those of clients that the program has dropped."""


class AsyncioLease(AsyncLease):
    """A lease. With `on_lost="cancel"`, losing the lease cancels the `async with` block and raises LeaseLost."""

    _cancels = False
    _task: asyncio.Task[Any] | None = None
    """The task that runs the block."""
    _requests = 0
    """The task's pending cancellation requests when it entered the block."""
    _cancellations = 0
    """How often this lease has cancelled the task."""
    _again: asyncio.TimerHandle | None = None
    _loop: asyncio.AbstractEventLoop | None = None
    """The event loop that renews the lease."""

    def _callback_for(self, on_lost: OnLost) -> Callable[[], object] | None:
        self._cancels = on_lost == CANCEL
        return self._cancel if self._cancels else super()._callback_for(on_lost)

    async def __aenter__(self) -> Self:
        await self._begin()  # first, because `_task` may belong to another task's block
        if self._cancels:
            self._task = asyncio.current_task()
            assert self._task is not None
            self._requests, self._cancellations = self._task.cancelling(), 0
        return self

    async def __aexit__(self, *raised: Any) -> None:
        task, self._task = self._task, None
        is_lost = False
        if task is not None and self._again is not None:  # same logic as asyncio.timeout
            self._again.cancel()
            self._again = None
            for _ in range(self._cancellations):
                task.uncancel()
            is_lost = task.cancelling() <= self._requests and asyncio.CancelledError in raised
        await super().__aexit__(*raised)
        if is_lost:
            raise self.lost(f"{self.shown} was lost") from raised[1]

    async def acquire(self) -> Self:
        """Acquire the lock or lease without `async with`, and return it. Keep a reference, and call `release` later."""
        if self._cancels:
            raise InvalidArgument(f"on_lost={CANCEL!r} needs an `async with` block that can be cancelled")
        return await super().acquire()

    def _cancel(self) -> None:
        """Cancel the block, and as `run` does, do so repeatedly after the time for its cleanup."""
        if self._task is None or self._task.done():
            return
        if self._cancellations == 1 and self._ops is not None:
            self._ops.notice(still_running(self.shown))
        # The repeated cancellations come in pairs; see `UserTask.cancel_repeatedly`.
        seconds = (REPEAT_SECONDS, 0)[self._cancellations % 2] if self._cancellations else CLEANUP_SECONDS
        self._again = asyncio.get_running_loop().call_later(seconds, self._cancel)
        self._cancellations += 1
        self._task.cancel()

    async def _acquire(self, ops: StoreOps) -> None:
        self._loop = asyncio.get_running_loop()
        await super()._acquire(ops)

    def _renew(self, grant: Grant) -> None:
        grant.client = self._runner  # a method of the client
        super()._renew(grant)

    def _current_ops(self) -> StoreOps | None:
        if self._is_acquired and self._loop is not None and self._loop.is_closed():
            self._new_ops()  # the client moves to the running event loop, and resumes all its leases there
        return self._ops

    def _move_to(self, ops: StoreOps) -> None:
        """Switch to the running event loop, and forget the tasks and timers of the previous one."""
        self._ops, self._loop = ops, asyncio.get_running_loop()
        self._renewals, self._waiters, self._cancel_check = {}, Waiters(), lambda: None
        self._granting = {}
        keeper_of(ops).leases[self] = None
        self._check_loss()


class AsyncioLock(AsyncioLease, AsyncLock):
    """A lock. With `on_lost="cancel"`, losing the lock cancels the `async with` block and raises LockLost."""


class AsyncioSemaphore(AsyncioLock, AsyncSemaphore):
    """A semaphore permit. With `on_lost="cancel"`, losing it cancels the `async with` block and raises LockLost."""


class AsyncioRegistration(AsyncioLease, AsyncRegistration):
    """A registration, which can outlive its event loop."""


class SuspendedLeases:
    """The locks and leases that a client still held when its event loop ended.

    Nothing renews them until the client is used in another event loop.
    """

    def __init__(self, calls: CallsInFlight, new_loop: Callable[[], Loop]) -> None:
        """`calls` are the client's calls in the event loop that will end. `new_loop` is for `release`."""
        self._calls, self._new_loop = calls, new_loop
        self._leases: WeakSet[AsyncioLease] = WeakSet()
        self._grants: list[Grant] = []

    def suspend(self) -> None:
        """Take over the leases that the program has not released, so that closing the connections spares them."""
        if not isinstance(keeper := self._calls.keeper, LeaseKeeper):
            return
        for lease in list(keeper.leases):
            if isinstance(lease, AsyncioLease) and lease._is_acquired:
                self._leases.add(lease)
                del keeper.leases[lease]
        for grant in list(keeper.grants):
            if not grant.is_released:
                self._grants.append(grant)
                del keeper.grants[grant]
        _to_release.difference_update([each for each in list(_to_release) if not each._unexpired()])
        if self._grants:
            _to_release.add(self)

    async def renew_due(self) -> None:
        """Try to complete the renewals that are due, before the connections close.

        The end of a loop cancels the background renewals. A renewal takes longer than one ordinary call, so a program
        that runs each call in its own loop would never complete one.
        """
        now = self._calls.driver.now()
        due = [
            (lease, grant)
            for lease in self._leases
            for grant in lease._grants
            if grant.renews_at <= now < grant.expires_at
        ]
        if due and (ops := due[0][0]._ops) is not None:  # All leases of a client use the same connections.
            await ops.finish([partial(lease._renew_once, grant) for lease, grant in due], CLOSE_SECONDS_MAX)

    def resume(self, ops: StoreOps) -> None:
        """Renew the leases in the running event loop, and make the client's `close` release them."""
        self.suspend()  # the previous loop may have been closed without being shut down
        _to_release.discard(self)
        for lease in self._leases:
            if lease._is_acquired:
                lease._move_to(ops)
        for grant in self._grants:
            keeper_of(ops).adopt(grant)

    def _unexpired(self) -> list[Grant]:
        now = self._calls.driver.now()
        return [grant for grant in self._grants if grant.expires_at > now]

    def release(self, deadline: float) -> None:
        """Try to revoke the leases by `deadline`, a value of `time.monotonic`. Raises MadKVError.

        This runs on the blocking client's event loop, because asyncio resolves host names in a thread, which it cannot
        start while the interpreter exits.
        """
        if self._calls.is_forked() or not (grants := self._unexpired()):
            return
        for grant in grants:
            grant.expires_at = 0.0  # for `is_held` in later exit handlers
        loop = self._new_loop()
        loop.deadline = deadline
        calls = CallsInFlight(loop, self._calls.router.routing_table, None, lambda line: None)
        try:
            loop.run(loop.gather([revoke(grant, StoreOps(calls)) for grant in grants]))
            loop.run(calls.close())
        finally:
            loop.close()


@atexit.register  # at import time, so that it runs after the program's own exit handlers
def release_at_exit() -> None:
    """Release the locks and leases that have outlasted their event loop, because the process is exiting."""
    deadline = time.monotonic() + RELEASE_SECONDS_MAX
    for leases in list(_to_release):
        with suppress(MadKVError):  # the leases will expire
            leases.release(deadline)
