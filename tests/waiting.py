"""Waits for a condition that no event announces: in a thread, in the reactor or in asyncio."""

import asyncio
import inspect
import time
from collections.abc import Callable
from typing import Any

from twisted.internet.task import deferLater

SECONDS_MAX = 120.0


def wait_until[T](
    condition: Callable[[], T],
    describe: Callable[[], object] | None = None,
    *,
    seconds: float = SECONDS_MAX,
    poll_seconds: float = 0.02,
    ignoring: tuple[type[Exception], ...] = (),
) -> T:
    """Poll until the condition returns a true value, and return it. An error in `ignoring` counts as false.

    After `seconds`, fail with the source of the condition and the result of `describe`.
    """
    deadline = _Deadline(condition, seconds, describe)
    while True:
        try:
            if result := condition():
                return result
        except ignoring:
            deadline.check()  # Here, the failure also shows the error.
        else:
            deadline.check()
        time.sleep(poll_seconds)


async def wait_in_reactor(
    reactor: Any, condition: Callable[[], object], *, seconds: float = SECONDS_MAX, poll_seconds: float = 0.001
) -> None:
    """Let the reactor run until the condition holds."""
    deadline = _Deadline(condition, seconds)
    while not condition():
        deadline.check()
        await deferLater(reactor, poll_seconds)


async def wait_in_asyncio(condition: Callable[[], object], *, poll_seconds: float = 0.01) -> None:
    """Let the event loop run until the condition holds."""
    deadline = _Deadline(condition, SECONDS_MAX)
    while not condition():
        deadline.check()
        await asyncio.sleep(poll_seconds)


class _Deadline:
    """Follows `time.perf_counter`, because some tests replace `time.monotonic` and the reactor's clock."""

    def __init__(
        self, condition: Callable[[], object], seconds: float, describe: Callable[[], object] | None = None
    ) -> None:
        self._condition = condition
        self._seconds = seconds
        self._describe = describe
        self._started = time.perf_counter()

    def check(self) -> None:
        if time.perf_counter() - self._started < self._seconds:
            return
        message = f"still waiting after {self._seconds:g} s for: {_source_of(self._condition)}"
        if self._describe is not None:
            message += f"\n{self._describe()}"
        raise AssertionError(message)


def _source_of(condition: Callable[[], object]) -> str:
    if inspect.isfunction(condition):
        return inspect.getsource(condition).strip()
    return repr(condition)
