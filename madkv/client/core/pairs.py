"""The iterators that `pairs` returns. Each page is a read of its own. Pure."""

from __future__ import annotations

from collections import deque

from madkv.arguments import range_of
from madkv.errors import InUse, InvalidArgument
from madkv.wire.pages import PageRange

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from typing import Protocol, Self

    from madkv.wire import codec

    class Calls(Protocol):
        """The part of a client's calls that reads a page."""

        def page(self, asked: PageRange) -> Awaitable[tuple[list[codec.Pair], PageRange | None]]: ...


class Pages:
    """The pairs of a range that were read but not returned yet, and the rest of the range.

    It changes only when a page arrives. So an iterator can continue after a failed call.
    """

    def __init__(
        self, start: bytes | None, end: bytes | None, prefix: bytes | None, limit: int | None, reverse: bool
    ) -> None:
        """Raises InvalidArgument."""
        if limit is not None and (type(limit) is not int or limit < 1):
            raise InvalidArgument(f"limit must be an integer above 0, or None for all pairs; it is {limit!r}")
        asked = PageRange(*range_of(start, end, prefix), bool(reverse), limit)
        self.left = None if asked.is_empty else asked
        """The range that is left to read; None if there is none."""
        self.ready: deque[codec.Pair] = deque()

    def add(self, pairs: list[codec.Pair], left: PageRange | None) -> None:
        """Add a page, in one step that Ctrl-C cannot interrupt: otherwise the page could be missing or come again."""
        self.__dict__.update(ready=self.ready + deque(pairs), left=left)


class PairsIterator:
    """The iterator that `pairs` of the blocking client returns."""

    def __init__(self, pages: Pages, read_page: Callable[[], None]) -> None:
        self._pages = pages
        self._read_page = read_page

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> codec.Pair:
        pages = self._pages
        while not pages.ready:
            if pages.left is None:
                raise StopIteration
            self._read_page()
        return pages.ready.popleft()


class AsyncPairs:
    """The iterator that `pairs` of the Deferred client and the asyncio client returns."""

    def __init__(self, pages: Pages, calls: Callable[[], Calls]) -> None:
        """`calls` returns the client's calls."""
        self._pages = pages
        self._calls = calls
        self._reading: object = None  # the client's calls while one of them reads a page

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> codec.Pair:
        pages = self._pages
        while not pages.ready:
            asked = pages.left
            if asked is None:
                raise StopAsyncIteration
            calls = self._calls()
            if self._reading is calls:  # in a forked process, the calls are others
                raise InUse("another task waits for the next pair of this iterator")
            self._reading = calls
            try:
                pages.add(*await calls.page(asked))
            finally:
                self._reading = None
        return pages.ready.popleft()
