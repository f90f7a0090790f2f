"""Live copies: the pairs of a range in the memory of a program, which follow all changes. Pure, for all clients.

A live copy reads a watch whose changes come together. After each change it makes a new mapping, and never changes one
that it has shown. So a reader in any thread sees a state of each partition, without a lock.
"""

from collections.abc import Callable, Mapping
from functools import partial
from types import MappingProxyType
from typing import Any, Self

from madkv.client.coordination.waiters import Waiters
from madkv.client.coordination.watches import Change, Watch, WatchedRange
from madkv.client.core.inflight import CallsInFlight
from madkv.errors import Abandoned, InUse, InvalidArgument

Pairs = Mapping[bytes, bytes]


class LiveCopy:
    """The current pairs of a range."""

    def __init__(self, calls_here: Callable[[], CallsInFlight], watched: WatchedRange[Any]) -> None:
        """`calls_here` returns the client's calls in this process and event loop."""
        self._calls_here = calls_here
        self._watched = watched
        self._calls: CallsInFlight | None = None
        self._watch: Watch[list[Change]] | None = None  # None while this is closed
        self._stop: Callable[[], object] = lambda: None
        self._pairs: Pairs | None = None  # None until all existing pairs were read
        self._error: Exception | None = InvalidArgument("this live copy was not started: use it in a `with` block")
        self._waiters = Waiters()

    @property
    def pairs(self) -> Pairs:
        """The current pairs, as a mapping that never changes. Any thread may read it.

        If several partitions own the range, this is a state of each of them; otherwise, it is a state of the store.
        Raises the error that has ended this copy: Abandoned after `close`, otherwise one of the errors of `get`.
        """
        error, calls, pairs = self._error, self._calls, self._pairs
        if error is not None:
            raise error.with_traceback(None)
        if calls is None or pairs is None or calls.is_forked():
            raise InvalidArgument("this live copy belongs to another process, or has not read all pairs yet")
        return pairs

    @property
    def seconds_silent(self) -> float:
        """How long a partition of the range has not answered. It answers every ten seconds, also without changes.

        Meanwhile, `pairs` stays as it is. It follows again as soon as the partition can be reached.
        """
        _, calls, watch = self.pairs, self._calls, self._watch
        return 0.0 if calls is None or watch is None else calls.driver.now() - watch.heard_from_all

    async def _start(self) -> None:
        """Return when all existing pairs were read."""
        if self._watch is not None and self._calls is not None and not self._calls.is_forked():
            raise InUse("this live copy was started already")
        calls = self._calls = self._calls_here()
        self._pairs = self._error = None
        self._waiters = Waiters()
        watch = self._watch = Watch(lambda: calls.for_live_copies, self._watched.together())
        self._stop = calls.driver.start(self._follow(watch), partial(self._ended, watch)).cancel
        try:
            await self._newer(None)
        except BaseException:
            self._close()
            raise

    async def _follow(self, watch: Watch[list[Change]]) -> None:
        assert self._calls is not None
        driver, pairs = self._calls.driver, dict[bytes, bytes]()
        while True:
            for changes in await watch.news():
                for key, value in changes:
                    if key is None:
                        pairs.clear()
                    elif value is None:
                        del pairs[key]
                    else:
                        pairs[key] = value
            if watch is self._watch:
                self._pairs = MappingProxyType(pairs.copy())
                self._waiters.tell(driver)

    def _ended(self, watch: Watch[list[Change]], _: None, error: BaseException | None) -> None:
        if watch is self._watch and self._calls is not None:
            final = self._calls.final_error(error or Abandoned())
            self._close(final if isinstance(final, Exception) else None)

    def _close(self, why: Exception | None = None) -> None:
        """End this copy, unless it has ended, or belongs to the parent process."""
        if self._watch is not None and self._calls is not None and not self._calls.is_forked():
            self._watch = None
            self._error = why or Abandoned("this live copy was closed")
            self._stop()
            self._waiters.tell(self._calls.driver)

    async def _end(self) -> None:
        self._close()

    async def _newer(self, pairs: Pairs | None, seconds: float | None = None) -> Pairs:
        """Return the current pairs. Wait while they are still `pairs`, for at most `seconds`."""
        if self._error is None and self._pairs is pairs and self._calls is not None:
            await self._waiters.wait(self._calls.driver, seconds)
        return self.pairs


class AsyncLiveCopy(LiveCopy):
    """A live copy as an `async with` block, in the Deferred client and the asyncio client."""

    async def __aenter__(self) -> Self:
        await self._start()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._close()

    async def start(self) -> Self:
        """Do the same as the beginning of an `async with` block, and return this object. Call `close` at the end."""
        return await self.__aenter__()

    async def close(self) -> None:
        """End this copy. Closing the client does this, too."""
        await self._end()

    async def newer_than(self, pairs: Pairs) -> Pairs:
        """Return the current pairs if they are not the mapping `pairs`. Otherwise wait for the next change.

        So no change is missed between a look at `pairs` and this call. Raises the errors of `pairs`.
        """
        return await self._newer(pairs)
