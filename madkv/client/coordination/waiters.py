"""A condition variable for the coroutines of one client. No I/O."""

from collections.abc import Callable
from functools import partial
from typing import Any

from madkv.client.core.driver import Driver


class Waiters:
    """The coroutines waiting for one event. Falsy when empty."""

    def __init__(self) -> None:
        self._waiting: dict[Any, None] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    async def wait(
        self, driver: Driver, seconds: float | None = None, on_waiting: Callable[[], object] = lambda: None
    ) -> None:
        """Wait up to `seconds` to be woken. `on_waiting` is called once the waiter is registered."""
        waiter = driver.waiter()
        self._waiting[waiter] = None
        on_waiting()
        stop = None if seconds is None else driver.call_later(seconds, partial(driver.succeed, waiter, None))
        try:
            await waiter
        finally:
            self._waiting.pop(waiter, None)
            if stop is not None:
                stop()

    def wake_first(self, driver: Driver) -> None:
        """Wake the coroutine that has waited longest, if there is one."""
        if (waiter := next(iter(self._waiting), None)) is not None:
            del self._waiting[waiter]
            driver.succeed(waiter, None)

    def wake_all(self, driver: Driver) -> None:
        """Wake all waiting coroutines."""
        waiting, self._waiting = self._waiting, {}
        for waiter in waiting:
            driver.succeed(waiter, None)
