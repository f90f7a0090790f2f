"""Locks and leases for the asyncio client, which can cancel their `async with` block when they are lost."""

import asyncio
from collections.abc import Callable
from typing import Any, Self

from madkv.client.coordination.leases import AsyncLease
from madkv.client.coordination.locks import AsyncLock
from madkv.client.coordination.semaphores import AsyncSemaphore
from madkv.client.coordination.store_ops import StoreOps
from madkv.errors import InvalidArgument

CANCEL = "cancel"


class AsyncioLease(AsyncLease):
    """A lease. With `on_lost="cancel"`, losing the lease cancels the `async with` block and raises LeaseLost."""

    def __init__(self, new_ops: Callable[[], StoreOps], *options: Any) -> None:
        """See Lease and Lock for the options; `on_lost` comes last."""
        *others, on_lost = options
        self._cancels = on_lost == CANCEL
        super().__init__(new_ops, *others, self._cancel if self._cancels else on_lost)
        self._task: asyncio.Task[Any] | None = None  # the task that runs the block
        self._requests = 0  # the task's pending cancellation requests when it entered the block
        self._is_cancelled = False

    async def __aenter__(self) -> Self:
        if self._cancels:
            self._task = asyncio.current_task()
            assert self._task is not None
            self._requests, self._is_cancelled = self._task.cancelling(), False
        await self._begin()
        return self

    async def __aexit__(self, *raised: Any) -> None:
        task, self._task = self._task, None
        is_lost = False
        if task is not None and self._is_cancelled:  # same logic as asyncio.timeout
            is_lost = task.uncancel() <= self._requests and asyncio.CancelledError in raised
        await self._release()
        if is_lost:
            raise self.lost(f"{self.shown} was lost") from raised[1]

    async def acquire(self) -> Self:
        """Acquire the lock or lease without `async with`, and return it. Keep a reference, and call `release` later."""
        if self._cancels:
            raise InvalidArgument(f"on_lost={CANCEL!r} needs an `async with` block that can be cancelled")
        return await super().acquire()

    def _cancel(self) -> None:
        if self._task is not None:
            self._is_cancelled = True
            self._task.cancel()


class AsyncioLock(AsyncioLease, AsyncLock):
    """A lock. With `on_lost="cancel"`, losing the lock cancels the `async with` block and raises LockLost."""


class AsyncioSemaphore(AsyncioLock, AsyncSemaphore):
    """A semaphore permit. With `on_lost="cancel"`, losing it cancels the `async with` block and raises LockLost."""
