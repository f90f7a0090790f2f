"""The queue in which the waiters for a lock or a semaphore take turns. No I/O; shared by all clients.

Each waiter owns a key, which is attached to its lease. It may proceed once fewer than `count` keys are ahead of its
own. Near the front, it watches all those keys, and applies their changes. Further back, it watches only the `count`
nearest ones, because it cannot proceed while they all remain. So a departure wakes at most `count` waiters, and the
work of each does not grow with the queue.
"""

from collections.abc import Callable

from madkv.client.coordination.store_ops import StoreOps
from madkv.limits import WATCH_SECONDS_MAX
from madkv.wire.changes import decode_changes
from madkv.wire.codec import Pair
from madkv.wire.pages import PageRange


class WaitingQueue:
    """One waiter's view of a queue."""

    def __init__(
        self, start: bytes, last: bytes, own: bytes | None, count: int, is_ahead: Callable[[bytes, bytes], bool]
    ) -> None:
        """The keys from `start` to `last` include `own` and all ahead of it. `is_ahead` takes a key and its value.

        `own` is None for a waiter that has no place in the queue, and only waits for the others to leave.
        """
        self._start = start
        self._last = last
        self._own = own
        self._count = count
        self._is_ahead = is_ahead
        self._position: bytes | None = None  # The changes after it bring `ahead` up to date.
        self._watched = start, last + b"\0"
        self._is_complete = False
        self.ahead: dict[bytes, bytes] = {}
        """Pairs that are ahead of this waiter: all of them if `_is_complete`."""
        self.has_place = True
        """False once the waiter's key is gone, or a split has divided the queue."""

    @property
    def is_blocked(self) -> bool:
        return self.has_place and len(self.ahead) >= self._count

    async def wait(self, ops: StoreOps, deadline: float) -> None:
        """Wait until the waiter is no longer blocked, or until `deadline`. Either way, the store has just responded."""
        await self._read(ops)
        while self.is_blocked and (seconds := deadline - ops.now()) > 0:
            # Without a position, a watch returns one immediately. The queue may have changed before that position.
            self._position, changes = await ops.watch(*self._watched, self._position, min(seconds, WATCH_SECONDS_MAX))
            for _, changed in decode_changes(changes or b""):
                for key, value in changed:
                    self._apply(key, value)
            if changes is None or (len(self.ahead) < self._count and not self._is_complete):
                await self._read(ops)

    def _apply(self, key: bytes, value: bytes | None) -> None:
        if key == self._own:
            self.has_place = value is not None
        elif value is not None and self._is_ahead(key, value):
            self.ahead[key] = value
        else:
            self.ahead.pop(key, None)

    async def _read(self, ops: StoreOps) -> None:
        """Read the front of the queue, and the nearest keys if this waiter is further back."""
        pairs, self.ahead = await self._read_until(ops, self._start, self._last, 2 * self._count)
        self._is_complete = len(self.ahead) < 2 * self._count
        if self._own is None:
            return
        if self._is_complete:
            self.has_place = self._own in pairs
            self._watched = self._start, max([self._own, *self.ahead]) + b"\0"
        elif self._position is not None:
            pairs, nearest = await self._read_until(ops, self._start, self._own, self._count, reverse=True)
            self.has_place = self._own in pairs
            if len(nearest) == self._count:
                self.ahead = nearest
            keys = self._own, *self.ahead
            self._watched = min(keys), max(keys) + b"\0"
        if len(ops.subranges(self._start, self._last)) > 1:
            self.has_place = False

    async def _read_until(
        self, ops: StoreOps, first: bytes, last: bytes, wanted: int, reverse: bool = False
    ) -> tuple[dict[bytes, bytes], dict[bytes, bytes]]:
        """Read a range until `wanted` pairs are ahead. Return all pairs that were read, and those."""
        limit = wanted + 1
        pairs = await _read_all(ops, PageRange(first, last + b"\0", reverse, limit))
        ahead = [pair for pair in pairs if self._is_ahead(*pair)]
        if len(ahead) < wanted and len(pairs) == limit:  # The range has other keys too.
            pairs = await _read_all(ops, PageRange(first, last + b"\0", reverse))
            ahead = [pair for pair in pairs if self._is_ahead(*pair)]
        return dict(pairs), dict(ahead[:wanted])


async def _read_all(ops: StoreOps, rest: PageRange | None) -> list[Pair]:
    pairs: list[Pair] = []
    while rest is not None:
        page, rest = await ops.page(rest)
        pairs += page
    return pairs
