"""Counts and limits the calls in flight, both of each connection and of all connections to a node.

Large calls must not slow down the small calls of other clients. A small call shares its commit with the writes that
arrive at the same time. Together with a write of 1 MiB, a commit takes dozens of times as long. So one client that
sends only large writes could slow down all others that much.

Therefore, while other connections have small calls in flight, only one large call runs at a time, and a pause follows
it. The pause is as long as the call took, times the number of those small calls, but at most times
LARGE_PAUSE_FACTOR_MAX. Without calls from others, large calls do not wait.
"""

from typing import TYPE_CHECKING

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.errors import Busy
from madkv.limits import (
    CALL_BYTES_MAX,
    CALL_BYTES_SHARE,
    CALLS_MAX,
    CALLS_SHARE,
    LARGE_CALL_BYTES,
    LARGE_PAUSE_FACTOR_MAX,
    LARGE_PAUSE_SECONDS_MAX,
)

if TYPE_CHECKING:
    from madkv.rpc.protocol import BoxProtocol


class Throttled(Exception):
    """A large call has to wait. When its turn comes, the connection is released, and the call begins again."""


class LargeRequestThrottle:
    """The large calls of all connections to one node."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self.in_flight = 0
        self._began = 0.0  # when the first of the large calls in flight began
        self._others = 0  # the highest number of others' small calls that was seen since then
        self._rests_until = 0.0
        self._waiting: dict[BoxProtocol, None] = {}  # in order
        self._refusals = 0
        self._next: IDelayedCall | None = None

    def begin(self, connection: "BoxProtocol", others: int) -> None:
        """Count a large call. `others` is the number of other connections' small calls.

        Raises NotNow if the call has to wait.
        """
        now = self._clock.seconds()
        is_first = not self._waiting or next(iter(self._waiting)) is connection
        if now < self._rests_until or not is_first or (self.in_flight and others):
            self._waiting[connection] = None
            self._refusals += 1
            self._arrange()
            raise Throttled
        self._waiting.pop(connection, None)
        if not self.in_flight:
            self._began, self._others = now, 0
        self.in_flight += 1
        self._others = max(self._others, others)

    def end(self, others: int) -> None:
        """Note that a large call has ended, and begin the pause."""
        self.in_flight -= 1
        self._others = max(self._others, others)
        if not self.in_flight:
            now = self._clock.seconds()
            rest = (now - self._began) * min(self._others, LARGE_PAUSE_FACTOR_MAX)
            self._rests_until = now + min(rest, LARGE_PAUSE_SECONDS_MAX)
            self._arrange()

    def leave(self, connection: "BoxProtocol") -> None:
        """Forget a connection that was closed."""
        self._waiting.pop(connection, None)
        if not self._waiting and self._next is not None:
            self._next.cancel()
            self._next = None

    def _arrange(self) -> None:
        if self._waiting and not self.in_flight and self._next is None:
            seconds = max(0.0, self._rests_until - self._clock.seconds())
            self._next = self._clock.callLater(seconds, self._let_in)

    def _let_in(self) -> None:
        self._next = None
        for connection in list(self._waiting):
            refusals = self._refusals
            connection.release()
            if next(iter(self._waiting), None) is connection:
                if self._refusals > refusals:
                    break  # it tried and was refused again, so the others have to wait, too
                del self._waiting[connection]  # it is held for another reason, and will call `begin` again later
        self._arrange()


class InFlightRequests:
    """The calls of all connections to one node that have begun and not ended."""

    def __init__(self, clock: IReactorTime, kind: str) -> None:
        """Begin without calls. `kind` is the kind of node, for messages."""
        self.kind = kind
        self.count = 0
        self.size_bytes = 0
        self.parked = 0
        """The number of calls that wait only for their own client to read earlier answers. They delay no others."""
        self.large = LargeRequestThrottle(clock)


class Quota:
    """The calls in flight on one connection. When it has reached its share, it is held until some have ended."""

    __slots__ = ("_all", "_connection", "_large", "_parked", "_size_bytes", "count")

    def __init__(self, in_flight: InFlightRequests, connection: "BoxProtocol") -> None:
        self._all = in_flight
        self._connection = connection
        self.count = self._size_bytes = self._large = self._parked = 0

    def begin(self, size_bytes: int, calls: int = 1) -> None:
        """Count a call, or several that came together. Raises NotNow, and Busy if too many are in flight in all."""
        in_flight = self._all
        calls_left = CALLS_MAX - in_flight.count - calls
        bytes_left = CALL_BYTES_MAX - in_flight.size_bytes - size_bytes
        if calls_left < 0 or bytes_left < 0:
            raise Busy(f"the {in_flight.kind} has too many calls in flight")
        if size_bytes >= LARGE_CALL_BYTES:
            in_flight.large.begin(self._connection, self._others)
            self._large += 1
        in_flight.count += calls
        in_flight.size_bytes += size_bytes
        self.count += calls
        self._size_bytes += size_bytes
        if self.count * CALLS_SHARE >= calls_left or self._size_bytes * CALL_BYTES_SHARE >= bytes_left:
            self._connection.hold()

    def end(self, size_bytes: int, calls: int = 1) -> None:
        """Stop counting calls that were answered, or never will be."""
        in_flight = self._all
        if size_bytes >= LARGE_CALL_BYTES:
            in_flight.large.end(self._others)
            self._large -= 1
        in_flight.count -= calls
        in_flight.size_bytes -= size_bytes
        self.count -= calls
        self._size_bytes -= size_bytes
        if (
            self._connection.is_held
            and self.count * CALLS_SHARE < CALLS_MAX - in_flight.count
            and self._size_bytes * CALL_BYTES_SHARE <= CALL_BYTES_MAX - in_flight.size_bytes
        ):
            self._connection.release()

    def park(self) -> None:
        """Note that one of the calls makes no progress until `unpark`."""
        self._parked += 1
        self._all.parked += 1

    def unpark(self) -> None:
        """Note that all calls make progress again."""
        self._all.parked -= self._parked
        self._parked = 0

    def leave(self) -> None:
        """Stop waiting for large calls when the connection is closed. Each call in flight still ends by itself."""
        self._all.large.leave(self._connection)

    @property
    def _others(self) -> int:
        """Return the number of other connections' calls that are neither large nor parked."""
        in_flight = self._all
        parked = in_flight.parked - self._parked
        return in_flight.count - self.count - parked - (in_flight.large.in_flight - self._large)
