"""Watches: the changes of a range. Pure, and shared by all clients.

Each partition has its own log, so the client watches each partition separately. First it gets a position in the log.
Then it reads the current pairs page by page, and continues with the changes after the position. If a page is newer than
the position, the client skips the changes that the page contains. Servers keep a limited number of changes. So after
each page, the client reads the changes to the earlier pages. It reports those that are older than the page before the
page. So after each page, and after each later log entry, all that was reported is as of one moment.

If a server no longer has all changes after the position, or if keys have moved to other partitions, the watch starts
again.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain, starmap
from typing import Any, Generic, NamedTuple, Self, TypeVar

from madkv.arguments import range_of
from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.router import Router
from madkv.errors import (
    Abandoned,
    InUse,
    InvalidArgument,
    ProtocolError,
    Rejected,
    UnknownCommand,
    WrongPartition,
)
from madkv.limits import KEY_BYTES_MAX, WATCH_SECONDS_MAX
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.changes import WatchRange, decode_changes
from madkv.wire.pages import PageRange
from madkv.wire.pending_calls import Caller

LAST_KEY = b"\xff" * KEY_BYTES_MAX

Item = TypeVar("Item")
KeyRange = tuple[bytes, bytes | None]
"""The first key of a range, and the key before which it ends; None if it has no end."""


class Change(NamedTuple):
    """An item of a watch: the new value of a key, or a start."""

    key: bytes | None
    value: bytes | None
    """None if the key was deleted."""

    @property
    def is_start(self) -> bool:
        """Whether all current pairs follow, and everything before is obsolete. Then `key` and `value` are None."""
        return self.key is None


START = Change(None, None)
TOO_OLD = "a server is too old for watches: upgrade all nodes"


class GroupWatch:
    """The keys of a watch that one partition owns."""

    def __init__(self, group: int, start: bytes, before: bytes | None, pieces: list[KeyRange]) -> None:
        """`pieces` are the partition's ranges within the watched range, in key order."""
        self.group = group
        self._start = start
        self._before = before
        self._first_key = pieces[0][0]
        self._position: bytes | None = None
        self._unread = deque(pieces)  # the ranges whose pages were not read yet
        self._is_page_next = True
        self._page: list[Change] | None = None  # the last page, until the older changes to the earlier ones are known
        # The first key of each page, and the index of the log entry after which the page was read.
        self._starts: list[bytes] = []
        self._indexes: list[int] = []

    @property
    def key(self) -> bytes:
        """A key of the next call. The client compares it with the map to find out if the partition still owns it."""
        return self._unread[0][0] if self._unread else self._first_key

    @property
    def is_read(self) -> bool:
        """Whether `take` has returned all existing pairs."""
        return not self._unread and self._page is None

    def request(self) -> tuple[bytes, bytes]:
        """Return the command and arguments of the next call. The client may repeat it until `take` gets its answer."""
        if self._position is None:
            return codec.WATCH, WatchRange(self._start, self._before).request()
        if not self._unread:
            seconds = WATCH_SECONDS_MAX if self._page is None else 0
            return codec.WATCH, WatchRange(self._start, self._before, self._position, seconds).request()
        begin, before = self._unread[0]
        if self._is_page_next:
            return codec.PAGE, PageRange(begin, before).request()
        return codec.WATCH, WatchRange(self._start, begin, self._position).request()

    def take(self, answer: Box) -> list[list[Change]] | None:
        """Return the pages and the log entries in an answer; None if the client has missed some. Raises ProtocolError.

        After each page and each entry, everything that was returned is as of one moment.
        """
        if b"index" in answer:
            return self._take_page(answer)
        position = codec.take_answer_field(answer, b"position")
        if b"fresh" in answer:
            if self._position is not None:
                return None
            self._position = position
            return []
        entries = decode_changes(codec.take_answer_blob(answer, b"changes"))
        self._position = position
        found: list[list[Change]] = []
        for index, changed in entries:
            if self._indexes and index > self._indexes[-1]:
                found += self._take_out_page()
                if not self._unread:
                    self._starts, self._indexes = [], []
            if news := [Change(*each) for each in changed if not self._is_shown(index, each[0])]:
                found.append(news)
        if b"more" not in answer:
            found += self._take_out_page()
        self._is_page_next = self._page is None
        return found

    def _take_out_page(self) -> list[list[Change]]:
        page, self._page = self._page, None
        return [] if page is None else [page]

    def _take_page(self, answer: Box) -> list[list[Change]]:
        pairs = codec.decode_pairs(codec.take_answer_blob(answer, b"pairs"))
        index, rest = codec.take_answer_integer(answer, b"index"), answer.get(b"rest")
        begin, before = self._unread[0]
        if rest is not None and rest <= begin:
            raise ProtocolError("a page ends before it begins")
        self._starts.append(begin)
        self._indexes.append(index)
        if rest is None:
            self._unread.popleft()
        else:
            self._unread[0] = rest, before
        self._is_page_next = False
        self._page = [Change(*pair) for pair in pairs]
        return self._take_out_page() if len(self._starts) == 1 else []

    def _is_shown(self, index: int, key: bytes) -> bool:
        """Return whether a page already contains what this log entry did to a key."""
        return bool(self._starts) and index <= self._indexes[bisect_right(self._starts, key) - 1]


class WatchedRange(Generic[Item]):
    """The state of one watch: the calls that its client makes, and the items for its user."""

    def __init__(self, start: bytes | None, end: bytes | None, prefix: bytes | None) -> None:
        """Raises InvalidArgument."""
        self._bounds = start, end, prefix
        self._start, self._before = range_of(start, end, prefix)
        if self._before is not None and self._before <= self._start:
            raise InvalidArgument("the range of this watch ends before it starts")
        self._pieces: list[tuple[int, bytes, bytes | None]] = []
        self.changes: deque[Item] = deque()
        """The items that the user has not read yet."""
        self.parts: list[GroupWatch] = []
        """One for each partition that owns a part of the range."""

    def together(self) -> "BatchedChanges":
        """Return a new watch of the same range."""
        return BatchedChanges(*self._bounds)

    def follow(self, router: Router) -> None:
        """Start again if other partitions own the keys now."""
        pieces = router.subranges(self._start, self._before, LAST_KEY)
        if pieces != self._pieces:
            self._begin(pieces)

    def begin_again(self) -> None:
        """Start, and read all pairs again."""
        self._begin(self._pieces)

    def _begin(self, pieces: list[tuple[int, bytes, bytes | None]]) -> None:
        self.changes.clear()
        owned: dict[int, list[KeyRange]] = {}
        for group, begin, before in pieces:
            owned.setdefault(group, []).append((begin, before))
        self.parts = [GroupWatch(group, self._start, self._before, ranges) for group, ranges in owned.items()]
        self._pieces = pieces  # do this last: after an earlier Ctrl-C, `follow` starts again

    def take(self, part: GroupWatch, answer: Box) -> None:
        """Process the answer to a part's request. Raises ProtocolError."""
        if part in self.parts:  # otherwise, the watch has started again since the request
            found = part.take(answer)
            if found is None:
                self.begin_again()
            elif found:
                self._add(found)

    def _add(self, found: list[list[Change]]) -> None:
        """Add the pages and log entries of a part."""
        raise NotImplementedError


class SingleChanges(WatchedRange[Change]):
    """A watch whose items are changes."""

    def _begin(self, pieces: list[tuple[int, bytes, bytes | None]]) -> None:
        self._has_start = False
        super()._begin(pieces)

    def _add(self, found: list[list[Change]]) -> None:
        if not self._has_start:  # not earlier, so that the user hears of all changes after it to the first page
            self._has_start = True
            self.changes.append(START)
        for together in found:
            self.changes += together


class BatchedChanges(WatchedRange[list[Change]]):
    """A watch whose items are lists: first a start with all existing pairs, then the changes of one log entry each."""

    def _begin(self, pieces: list[tuple[int, bytes, bytes | None]]) -> None:
        self._existing: dict[Any, bytes] | None = {}  # None after the start
        super()._begin(pieces)

    def _add(self, found: list[list[Change]]) -> None:
        if self._existing is None:
            self.changes += found
            return
        for key, value in chain(*found):
            if value is None:
                del self._existing[key]
            else:
                self._existing[key] = value
        if all(part.is_read for part in self.parts):
            self.changes.append([START, *starmap(Change, sorted(self._existing.items()))])
            self._existing = None


class Watch(Generic[Item]):
    """An asynchronous iterator over the changes of a range, for one reader at a time.

    It makes calls only while its reader waits for a change. So the reader can stop at any moment. If a wait is
    cancelled, no change is lost: the next wait continues at the same place.
    """

    def __init__(self, calls_here: Callable[[], CallsInFlight], watched: WatchedRange[Item]) -> None:
        """`calls_here` returns the client's calls in this process and event loop."""
        self._calls_here = calls_here
        self._watched = watched
        self._calls: CallsInFlight | None = None
        self._asked: set[GroupWatch] = set()
        self._heard: dict[int, float] = {}  # when each group has answered last
        self._error: BaseException | None = None
        self._reader: object = None  # the wait for the next change, if there is one
        self._waiter: object = None
        self._is_taking = False  # remains True if a signal handler's exception interrupts the processing of an answer

    def together(self) -> "Watch[list[Change]]":
        """Return an iterator over lists of the changes that belong together.

        The first list has a change with `is_start`, and all existing pairs. Each further list has the changes that one
        partition has made at one moment, for example by a transaction. If the watch has to start again, a list like the
        first one comes. So after each list, a copy is a state of each partition.
        """
        return Watch(self._calls_here, self._watched.together())

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Item:
        """Wait for the next change, and return it."""
        await self.ready()
        return self._watched.changes.popleft()

    async def news(self) -> list[Item]:
        """Wait until there is a change, and return all that have come."""
        await self.ready()
        changes = self._watched.changes
        return [changes.popleft() for _ in range(len(changes))]

    @property
    def heard_from_all(self) -> float:
        """The time since which every group has answered."""
        return min([self._heard.get(part.group, 0.0) for part in self._watched.parts], default=0.0)

    async def ready(self) -> None:
        """Wait until there is a change."""
        calls = self._calls_here().for_watches
        if calls is not self._calls:  # for example in a forked process
            self._calls, self._asked, self._reader = calls, set(), None
            if self._is_taking:
                self._watched.begin_again()  # some changes may be lost
                self._is_taking = False
        if self._reader is not None:
            raise InUse("another task waits for the next change of this watch; make a watch for each reader")
        self._reader = reader = object()
        self._error = None  # of a call that failed while no reader waited; it is made again
        try:
            while not self._watched.changes:
                await self._wait(calls)
        finally:
            if self._reader is reader:  # otherwise this was interrupted, and ends during a later wait
                self._reader = None

    async def _wait(self, calls: CallsInFlight) -> None:
        """Make the next call of each part that has none in flight, and wait for one answer."""
        if self._error is not None:
            error, self._error = self._error, None
            raise error
        await calls.ensure_map()
        self._watched.follow(calls.router)
        waiter = self._waiter = calls.driver.waiter()
        for part in self._watched.parts:
            if part not in self._asked:
                self._asked.add(part)
                calls.driver.start(self._ask(calls, part), partial(self._answered, calls, part))
        await waiter

    async def _ask(self, calls: CallsInFlight, part: GroupWatch) -> None:
        """Make the next call of a part. Stop its retries if the reader no longer waits, or the part is obsolete."""

        def is_wanted() -> bool:
            return self._reader is not None and part in self._watched.parts

        async def attempt(connection: Caller) -> None:
            try:
                answer = await connection.call(*part.request())
            except UnknownCommand:
                raise Rejected(TOO_OLD) from None
            self._is_taking = True
            try:
                self._watched.take(part, answer)
            except ProtocolError:
                self._is_taking = False
                raise
            self._is_taking = False
            self._heard[part.group] = calls.driver.now()

        try:
            await calls.with_retries(part.group, lambda: part.key if is_wanted() else None, attempt)
        except WrongPartition:
            pass  # `follow` will find the new owner
        except Abandoned:
            if is_wanted():
                raise

    def _answered(self, calls: CallsInFlight, part: GroupWatch, result: None, error: BaseException | None) -> None:
        if calls is not self._calls:
            return
        self._asked.discard(part)
        if error is not None:
            self._error = calls.final_error(error)
        calls.driver.succeed(self._waiter, None)
