"""Cursors: reads that stay open between pages, with an idle timeout and limits per server and per connection."""

from typing import Any

import attrs
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.errors import Busy, ScanExpired
from madkv.limits import (
    SCAN_CURSOR_SECONDS_MAX,
    SCAN_CURSOR_SECONDS_MIN,
    SCAN_CURSORS_MAX,
    SCAN_CURSORS_PER_CONNECTION_MAX,
)


@attrs.frozen
class _Kept:
    read: Any
    owner: object
    since: float
    expiry: IDelayedCall


class Cursors:
    """Open reads, by cursor. A cursor is a number that is valid for one page, on the connection that received it.

    Each read must have a `close` method that releases its resources.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._kept: dict[int, _Kept] = {}  # longest idle first
        self._last_cursor = 0

    def __len__(self) -> int:
        return len(self._kept)

    def keep(self, read: Any, owner: object, seconds_max: float = SCAN_CURSOR_SECONDS_MAX) -> int:
        """Return a cursor for the rest of `read`, which is closed unless its client continues in time.

        At the limit, evict the read that has been idle longest. Raises Busy if that one has been idle only briefly:
        otherwise concurrent reads would evict each other, and none would finish.
        """
        if (oldest := self.check_room(owner)) is not None:
            self._close(oldest)
        self._last_cursor += 1
        expiry = self._clock.callLater(seconds_max, self._close, self._last_cursor)
        self._kept[self._last_cursor] = _Kept(read, owner, self._clock.seconds(), expiry)
        return self._last_cursor

    def check_room(self, owner: object) -> int | None:
        """Return the cursor that `keep` would evict for a new one, or None. Raises Busy as `keep` does."""
        cursors = self._cursors_of(owner)
        if len(cursors) < SCAN_CURSORS_PER_CONNECTION_MAX:
            if len(self._kept) < SCAN_CURSORS_MAX:
                return None
            cursors = list(self._kept)
        if self._clock.seconds() - self._kept[cursors[0]].since < SCAN_CURSOR_SECONDS_MIN:
            raise Busy("too many scans are in progress")
        return cursors[0]

    def take(self, cursor: int, owner: object) -> Any:
        """Consume a cursor and return its read. Raises ScanExpired if the cursor is unknown."""
        kept = self._kept.get(cursor)
        if kept is None or kept.owner is not owner:
            raise ScanExpired("the server has closed this cursor; start again")
        return self._remove(cursor)

    def close_all_of(self, owner: object) -> None:
        """Close all reads that belong to a disconnected client."""
        for cursor in self._cursors_of(owner):
            self._close(cursor)

    def close(self) -> None:
        """Close all reads."""
        for cursor in list(self._kept):
            self._close(cursor)

    def _cursors_of(self, owner: object) -> list[int]:
        return [cursor for cursor, kept in self._kept.items() if kept.owner is owner]

    def _close(self, cursor: int) -> None:
        self._remove(cursor).close()

    def _remove(self, cursor: int) -> Any:
        kept = self._kept.pop(cursor)
        if kept.expiry.active():
            kept.expiry.cancel()
        return kept.read
