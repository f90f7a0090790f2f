"""The interface between the calls of a client and their event loop: Twisted's, asyncio's, or `sockets.Loop`.

Pure. A *waiter* is an object of the event loop's framework that one coroutine can await once, such as a Deferred or a
Future.
"""

from __future__ import annotations

from functools import partial

TYPE_CHECKING = False
if TYPE_CHECKING:  # the line client loads this module when it starts, and `typing` would double the time for it
    from collections.abc import Awaitable, Callable, Coroutine
    from typing import Any, Protocol, TypeVar

    from madkv.addresses import Address
    from madkv.wire.pending_calls import Caller

    T = TypeVar("T")

    class TaskHandle(Protocol):
        """A coroutine that runs in the background."""

        def cancel(self) -> object:
            """Raise the driver's `cancelled` where the coroutine waits."""
else:
    Protocol = object


class Driver(Protocol):
    """The methods of the reactor or event loop that the client uses. Subclasses have all except `together`."""

    unreachable: tuple[type[Exception], ...]
    """The errors of `connect`, and of a call whose connection is lost. A retry may succeed."""
    cancelled: type[BaseException]
    """The error in a coroutine that is cancelled."""

    def process_mark(self) -> object:
        """Return a value that differs between a process and every process forked from it."""

    def new_client_id(self) -> bytes:
        """Return a random id that no other client has."""

    def now(self) -> float:
        """Return `system.monotonic_seconds`."""

    def is_quiet(self, connection: Any) -> bool:
        """Return whether a connection has no unread data, not even the end of the stream."""

    def waiter(self, given_up: Callable[[Any], None] | None = None) -> Any:
        """Return a new waiter, which waits until `succeed` or `fail` is called with it.

        If the waiter itself can be cancelled, this calls `given_up`.
        """

    def succeed(self, waiter: Any, result: object) -> None:
        """Return the result to the coroutine that awaits the waiter, unless the coroutine was cancelled."""

    def fail(self, waiter: Any, error: BaseException) -> None:
        """Raise the error in the coroutine that awaits the waiter, unless the coroutine was cancelled."""

    def call_later(self, seconds: float, do: Callable[[], object]) -> Callable[[], object]:
        """Call `do` after some seconds. Return a function that prevents this, and may be called at any time."""

    def start(self, work: Coroutine[Any, Any, T], done: Callable[[T | None, BaseException | None], None]) -> TaskHandle:
        """Run a coroutine in the background. `done` gets its result or its error, also if it was cancelled."""

    def soon(self, do: Callable[[], None]) -> None:
        """Call `do` in the next iteration of the reactor or event loop."""

    def connect(self, address: Address, try_seconds: float) -> Awaitable[Caller]:
        """Connect to one of the addresses of a host within CONNECT_SECONDS_MAX."""

    async def gather(self, works: list[Coroutine[Any, Any, T]]) -> list[T]:
        """Run coroutines concurrently, and return their results in order. If one raises an error, cancel the others."""
        if not works:
            return []
        results: list[Any] = [None] * len(works)
        all_ended = self.waiter()
        left = len(works)

        def ended(at: int, result: T | None, error: BaseException | None) -> None:
            nonlocal left
            results[at] = result
            left -= 1
            if error is not None:
                self.fail(all_ended, error)
            elif not left:
                self.succeed(all_ended, None)

        running = [self.start(work, partial(ended, at)) for at, work in enumerate(works)]
        try:
            await all_ended
        except GeneratorExit:  # the loop is not used again, and Python may have removed the coroutines already
            raise
        except BaseException:
            for each in running:
                each.cancel()
            raise
        return results
