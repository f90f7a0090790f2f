"""Decides which connections a port accepts and which it closes, so that their number and memory stay limited.

A connection *holds* memory for data that is not dealt with yet: a partial box, boxes that wait to be handled, and
answers that the client does not read. A client that calls and reads its answers holds nothing between its calls. So no
timer or counter is needed for each call. Connections report what they hold, and every SWEEP_SECONDS a sweep looks for
those that are silent or do not read.

If all connections together hold too much, those are closed first that have held something for longest without progress.
If there are too many connections, the host that has most of them loses idle ones to others.
"""

from collections import Counter
from heapq import nsmallest
from typing import TYPE_CHECKING

import attrs
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger

from madkv.limits import (
    BUFFERED_BYTES_MAX,
    EVICT_BATCH_MAX,
    EVICT_IDLE_SECONDS,
    EVICT_SCAN_SECONDS,
    HANDSHAKE_SECONDS_MAX,
    IDLE_SECONDS_MAX,
    LONG_BOX_BURST_SECONDS,
    LONG_BOX_BYTES_PER_SECOND,
    SWEEP_SECONDS,
    UNREAD_SECONDS_MAX,
    UNTHROTTLED_CONNECTIONS_MAX,
)
from madkv.rpc.log_throttle import ThrottledLog

if TYPE_CHECKING:
    from madkv.rpc.protocol import BoxProtocol


@attrs.define(eq=False)
class _Seen:
    """What the sweeps know about one connection."""

    host: str
    heard: float
    read: float
    """The times of the last sweeps that found that it had sent something, and that it reads its answers."""
    is_known: bool = False
    """Whether it has ever sent anything."""
    read_bytes: int | None = None


class Admission:
    """The connections of one port."""

    log = Logger()

    def __init__(self, clock: IReactorTime, connections_max: int, bytes_max: int = BUFFERED_BYTES_MAX) -> None:
        self._clock = clock
        self.connections_max = connections_max
        """The limit. It may be lowered before the port is opened."""
        self._bytes_max = bytes_max
        self.busy = 0
        """The number of connections with more boxes than their last slice of time was enough for."""
        self._seen: dict[BoxProtocol, _Seen] = {}
        self._hosts = Counter[str]()
        """The number of connections of each host."""
        self._most = ""
        """The host that had most connections at the last search."""
        self._idle: list[BoxProtocol] = []
        """Idle connections of that host. The last one has been idle for longest."""
        self._next_search = 0.0
        self._held: dict[BoxProtocol, int] = {}
        """The bytes that connections reported last. Those that have made no progress for longest come first."""
        self.held_bytes = 0
        self._next_part = 0.0  # when the time for the parts of long boxes that have arrived so far is over
        self._next_sweep: IDelayedCall | None = None
        self._refusals = ThrottledLog(clock, self.log)
        self.closings = ThrottledLog(clock, self.log)
        """Logs why connections were closed. A client that sends garbage may open many."""

    @property
    def count(self) -> int:
        """Return the number of connections."""
        return len(self._seen)

    def admits(self, host: str) -> bool:
        """Return whether a new connection from this host is accepted. Log a line if it is not."""
        if len(self._seen) < self.connections_max or self._makes_room(host):
            return True
        self._refusals.emit(f"refused a connection: there are {self.connections_max:,} already, which is the limit")
        return False

    def _makes_room(self, host: str) -> bool:
        """Close an idle connection of the host that has most, if that is this host or has more than twice as many.

        Otherwise a host could open all connections within seconds, and keep all other hosts out by sending something on
        each once an hour.
        """
        now = self._clock.seconds()
        if now >= self._next_search:
            self._next_search = now + EVICT_SCAN_SECONDS
            [(self._most, _)] = self._hosts.most_common(1)
            idle = [each for each, seen in self._seen.items() if seen.host == self._most and self._is_idle(each, now)]
            self._idle = nsmallest(EVICT_BATCH_MAX, idle, key=lambda each: self._seen[each].heard)[::-1]
        while self._idle and (host == self._most or self._hosts[self._most] > 2 * self._hosts[host]):
            connection = self._idle.pop()
            if self._is_idle(connection, now):
                self._close(connection, "there are too many, its host has most, and it has been idle for longest")
                return True
        return False

    def _is_idle(self, connection: "BoxProtocol", now: float) -> bool:
        seen = self._seen.get(connection)
        return (
            seen is not None
            and now - seen.heard >= EVICT_IDLE_SECONDS
            and not (connection.was_heard or connection in self._held or connection.has_calls)
        )

    def joined(self, connection: "BoxProtocol") -> None:
        """Register an open connection."""
        now = self._clock.seconds()
        self._seen[connection] = _Seen(connection.host, now, now)
        self._hosts[connection.host] += 1
        if self._next_sweep is None:
            self._next_sweep = self._clock.callLater(SWEEP_SECONDS, self._sweep)

    def left(self, connection: "BoxProtocol") -> None:
        """Forget a connection that was closed."""
        self._forget(connection)
        self.holds_nothing(connection)
        if not self._seen and self._next_sweep is not None:
            self._next_sweep.cancel()
            self._next_sweep = None

    # --- Memory -----------------------------------------------------------------------------------------------------

    def holds(self, connection: "BoxProtocol", held_bytes: int, *, got_on: bool) -> None:
        """Note how much a connection holds now. `got_on` says whether it has completed a box since the last report."""
        before = self._held.pop(connection, 0) if got_on else self._held.get(connection, 0)
        self._held[connection] = held_bytes
        self.held_bytes += held_bytes - before
        if self.held_bytes > self._bytes_max:
            self._shed()

    def holds_nothing(self, connection: "BoxProtocol") -> None:
        """Note that a connection holds nothing any more."""
        self.held_bytes -= self._held.pop(connection, 0)

    def pace(self, size_bytes: int) -> float:
        """Return for how many seconds to read nothing more from a connection that has sent a part of a long box.

        If only a few connections hold something, return 0: they are slowed down enough by the handling of their boxes.
        """
        if len(self._held) <= UNTHROTTLED_CONNECTIONS_MAX:
            return 0.0
        now = self._clock.seconds()
        self._next_part = max(self._next_part, now) + size_bytes / LONG_BOX_BYTES_PER_SECOND
        return self._next_part - LONG_BOX_BURST_SECONDS - now

    def _shed(self) -> None:
        # Connections may hold less than they have reported.
        self._held = {connection: held for connection in self._held if (held := connection.held_bytes)}
        self.held_bytes = sum(self._held.values())
        if self.held_bytes <= self._bytes_max:
            return
        # Free an eighth more than necessary, or the next byte would start this again.
        for connection in list(self._held):
            if self.held_bytes * 8 <= self._bytes_max * 7:
                break
            self.holds_nothing(connection)
            self._close(
                connection, "unfinished data of all connections took too much memory, and its data was the oldest"
            )

    def _close(self, connection: "BoxProtocol", why: str) -> None:
        self.closings.emit(f"closed the connection of {connection.peer}: {why}")
        connection.abandon()
        self._forget(connection)

    def _forget(self, connection: "BoxProtocol") -> None:
        seen = self._seen.pop(connection, None)
        if seen is not None:
            self._hosts[seen.host] -= 1
            if not self._hosts[seen.host]:
                del self._hosts[seen.host]

    # --- Silence ----------------------------------------------------------------------------------------------------

    def _sweep(self) -> None:
        self._next_sweep = self._clock.callLater(SWEEP_SECONDS, self._sweep)
        now = self._clock.seconds()
        for connection, seen in list(self._seen.items()):
            if connection.was_heard:
                connection.was_heard, seen.is_known, seen.heard = False, True, now
            read_bytes = connection.read_bytes
            if read_bytes is None or read_bytes != seen.read_bytes:
                seen.read_bytes, seen.read = read_bytes, now
            if now - seen.read >= UNREAD_SECONDS_MAX:
                self._close(connection, f"it has read none of its answers for {UNREAD_SECONDS_MAX:g} seconds")
            elif now - seen.heard >= (seconds := IDLE_SECONDS_MAX if seen.is_known else HANDSHAKE_SECONDS_MAX):
                self._close(connection, f"it has sent nothing for {seconds:g} seconds")
