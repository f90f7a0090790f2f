"""Coroutines of one client that wait for the same event. Pure."""

from collections.abc import Callable
from functools import partial
from typing import Any

from madkv.client.core.driver import Driver


class Waiters:
    """The coroutines that wait. It is false without any."""

    def __init__(self) -> None:
        self._waiting: dict[Any, None] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    async def wait(
        self, driver: Driver, seconds: float | None = None, begun: Callable[[], object] = lambda: None
    ) -> None:
        """Wait until `tell` is called, for at most `seconds`. `begun` is called when the wait has begun."""
        waiter = driver.waiter()
        self._waiting[waiter] = None
        begun()
        stop = None if seconds is None else driver.call_later(seconds, partial(driver.succeed, waiter, None))
        try:
            await waiter
        finally:
            self._waiting.pop(waiter, None)
            if stop is not None:
                stop()

    def tell(self, driver: Driver) -> None:
        """End all waits."""
        waiting, self._waiting = self._waiting, {}
        for waiter in waiting:
            driver.succeed(waiter, None)
