"""Admission control: bounds the number of connections on a port and the memory that they hold.

A connection *holds* memory for buffered data: a partial box, queued boxes, and responses that the client has not read.
A well-behaved client holds nothing between requests, so no per-request timer or counter is needed. Connections report
their usage, and a sweep every SWEEP_SECONDS closes the ones that are silent or do not read.

Over the memory limit, the connections that have gone longest without progress are closed first. At the connection
limit, idle connections are evicted from the host that has the most.
"""

from collections import Counter
from heapq import nsmallest
from typing import Protocol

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
from madkv.throttles import throttled


class Connection(Protocol):
    """The part of `BoxProtocol` that admission control uses."""

    has_received: bool

    @property
    def host(self) -> str: ...
    @property
    def peer(self) -> str: ...
    @property
    def held_bytes(self) -> int: ...
    @property
    def read_bytes(self) -> int | None: ...
    @property
    def has_requests(self) -> bool: ...
    def abandon(self) -> None: ...


@attrs.define(eq=False)
class _Activity:
    """The activity that sweeps have observed on one connection."""

    host: str
    received_at: float
    read: float
    """The times of the last sweeps that saw the client send data (`received_at`) and read its responses (`read`)."""
    has_sent: bool = False
    """Whether the client has ever sent anything."""
    read_bytes: int | None = None


class Admission:
    """Admission control for one port."""

    log = Logger()

    def __init__(self, clock: IReactorTime, connections_max: int, bytes_max: int = BUFFERED_BYTES_MAX) -> None:
        self._clock = clock
        self.connections_max = connections_max
        """The connection limit."""
        self._bytes_max = bytes_max
        self.busy = 0
        """The number of connections that used up their last time slice with boxes still queued."""
        self._activity: dict[Connection, _Activity] = {}
        self._hosts = Counter[str]()
        """Connection count per host."""
        self._top_host = ""
        """The host with the most connections at the last search."""
        self._idle: list[Connection] = []
        """The top host's idle connections, with the longest idle last."""
        self._next_search = 0.0
        self._held: dict[Connection, int] = {}
        """The last reported usage per connection, longest stalled first."""
        self.held_bytes = 0
        self._paced_until = 0.0  # when the long-box fragments received so far will be within the rate limit
        self._next_sweep: IDelayedCall | None = None
        self._refusals = ThrottledLog(clock, self.log)
        self.close_log = ThrottledLog(clock, self.log)
        """The log of closed connections, throttled because a client that sends garbage may open many."""

    def limit_to(self, connections_max: int) -> None:
        """Change the connection limit. Call this before the port opens."""
        self.connections_max = connections_max

    @property
    def count(self) -> int:
        """Return the number of connections."""
        return len(self._activity)

    def admits(self, host: str) -> bool:
        """Return whether to accept a new connection from this host, and log a refusal."""
        if len(self._activity) < self.connections_max:
            return True
        throttled["connections"] += 1
        if self._evict_idle(host):
            return True
        self._refusals.emit(f"refused a connection: there are {self.connections_max:,} already, which is the limit")
        return False

    def _evict_idle(self, host: str) -> bool:
        """Try to make room for a new connection from `host`, when the port is at its limit.

        The victim is an idle connection of the host that has the most. If that is another host, it must have more than
        twice as many connections as `host`.

        Without eviction, one host could take every connection within seconds, and then lock out all other hosts by
        sending one byte per connection per hour.
        """
        now = self._clock.seconds()
        if now >= self._next_search:
            self._next_search = now + EVICT_SCAN_SECONDS
            [(self._top_host, _)] = self._hosts.most_common(1)
            idle = [
                each
                for each, activity in self._activity.items()
                if activity.host == self._top_host and self._is_idle(each, now)
            ]
            self._idle = nsmallest(EVICT_BATCH_MAX, idle, key=lambda each: self._activity[each].received_at)[::-1]
        while self._idle and (host == self._top_host or self._hosts[self._top_host] > 2 * self._hosts[host]):
            connection = self._idle.pop()
            if self._is_idle(connection, now):
                self._close(connection, "evicted at the connection limit: longest idle on the host with the most")
                return True
        return False

    def _is_idle(self, connection: Connection, now: float) -> bool:
        activity = self._activity.get(connection)
        return (
            activity is not None
            and now - activity.received_at >= EVICT_IDLE_SECONDS
            and not (connection.has_received or connection in self._held or connection.has_requests)
        )

    def register(self, connection: Connection) -> None:
        """Register an open connection."""
        now = self._clock.seconds()
        self._activity[connection] = _Activity(connection.host, now, now)
        self._hosts[connection.host] += 1
        if self._next_sweep is None:
            self._next_sweep = self._clock.callLater(SWEEP_SECONDS, self._sweep)

    def unregister(self, connection: Connection) -> None:
        """Unregister a closed connection."""
        self._forget(connection)
        self.clear_held(connection)
        if not self._activity and self._next_sweep is not None:
            self._next_sweep.cancel()
            self._next_sweep = None

    # --- Memory -----------------------------------------------------------------------------------------------------

    def report_held(self, connection: Connection, held_bytes: int, *, progressed: bool) -> None:
        """Record a connection's current usage. `progressed` is true if it has completed a box since its last report."""
        before = self._held.pop(connection, 0) if progressed else self._held.get(connection, 0)
        self._held[connection] = held_bytes
        self.held_bytes += held_bytes - before
        if self.held_bytes > self._bytes_max:
            self._shed()

    def clear_held(self, connection: Connection) -> None:
        """Record that a connection's buffers are empty."""
        self.held_bytes -= self._held.pop(connection, 0)

    def pace(self, size_bytes: int) -> float:
        """Return how many seconds to pause a connection that has just sent a fragment of a long box.

        Return 0 if only a few connections have buffered data: handling their boxes throttles them enough.
        """
        if len(self._held) <= UNTHROTTLED_CONNECTIONS_MAX:
            return 0.0
        now = self._clock.seconds()
        self._paced_until = max(self._paced_until, now) + size_bytes / LONG_BOX_BYTES_PER_SECOND
        return self._paced_until - LONG_BOX_BURST_SECONDS - now

    def _shed(self) -> None:
        # Reports may be stale and too high.
        self._held = {connection: held for connection in self._held if (held := connection.held_bytes)}
        self.held_bytes = sum(self._held.values())
        if self.held_bytes <= self._bytes_max:
            return
        # Free an extra eighth, or the next byte would trigger shedding again.
        for connection in list(self._held):
            if self.held_bytes * 8 <= self._bytes_max * 7:
                break
            throttled["buffers"] += 1
            self.clear_held(connection)
            self._close(connection, "connection buffers exceeded the memory limit, and it had stalled the longest")

    def _close(self, connection: Connection, reason: str) -> None:
        self.close_log.emit(f"closed the connection from {connection.peer}: {reason}")
        connection.abandon()
        self._forget(connection)

    def _forget(self, connection: Connection) -> None:
        activity = self._activity.pop(connection, None)
        if activity is not None:
            self._hosts[activity.host] -= 1
            if not self._hosts[activity.host]:
                del self._hosts[activity.host]

    # --- Idle timeouts ----------------------------------------------------------------------------------------------

    def _sweep(self) -> None:
        self._next_sweep = self._clock.callLater(SWEEP_SECONDS, self._sweep)
        now = self._clock.seconds()
        for connection, activity in list(self._activity.items()):
            if connection.has_received:
                connection.has_received, activity.has_sent, activity.received_at = False, True, now
            read_bytes = connection.read_bytes
            if read_bytes is None or read_bytes != activity.read_bytes:
                activity.read_bytes, activity.read = read_bytes, now
            if now - activity.read >= UNREAD_SECONDS_MAX:
                self._close(connection, f"it has not read its responses for {UNREAD_SECONDS_MAX:g} seconds")
            elif now - activity.received_at >= (
                seconds := IDLE_SECONDS_MAX if activity.has_sent else HANDSHAKE_SECONDS_MAX
            ):
                self._close(connection, f"it has sent nothing for {seconds:g} seconds")
