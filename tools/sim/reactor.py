"""The reactor of each process in a simulated cluster: its delayed calls, its ports, and TCP over a simulated network.

It runs the same endpoints, protocols and Deferreds as twistd. After a process is killed, its reactor makes no more
calls.

TCP delivers all data in order, so cuts of the network and lost packets only delay it. A connection breaks if one of its
processes ends, if one side aborts it, or if the other side no longer knows it.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.error import (
    ConnectionAborted,
    ConnectionDone,
    ConnectionLost,
    ConnectionRefusedError,
    TimeoutError,
    UserError,
)
from twisted.internet.interfaces import IReactorPluggableNameResolver, IReactorTCP, IReactorTime, ITransport
from twisted.python.failure import Failure
from zope.interface import implementer

from tools.sim.world import LocalClock, ScheduledCall, World

RESEND_SECONDS_MIN = 0.2
RESEND_SECONDS_MAX = 1.6
DELAY_SECONDS_MIN = 0.0001


class ProcessExited(BaseException):
    """Raised to leave the code of a simulated process that has just ended."""


class Internet:
    """The network between hosts, with all open ports and connections."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.listening: dict[tuple[str, int], tuple[Reactor, Any]] = {}
        self.cut: set[frozenset[str]] = set()
        """Pairs of hosts that cannot reach each other."""
        self.dark: set[str] = set()
        """Hosts without power. They do not tell the other side of a connection that a process has ended."""
        self.loss = 0.0
        self.delay_max = 0.003
        self.connections: dict[Transport, None] = {}
        """The client ends of open connections, in the order in which these were made."""
        self._ports = 0

    def delay(self) -> float:
        """Return a random transfer time in seconds."""
        return self.world.rng.uniform(DELAY_SECONDS_MIN, self.delay_max)

    def passes(self, one: str, other: str) -> bool:
        """Return whether a packet that is sent now arrives."""
        return (
            not self.dark & {one, other}
            and frozenset((one, other)) not in self.cut
            and not (self.loss and self.world.rng.random() < self.loss)
        )

    def break_connections(self, host: str) -> None:
        """Reset all connections of a host, as a firewall or proxy does that has lost its state."""
        for end in list(self.connections):
            if host in (end.getHost().host, end.getPeer().host):
                end.reset()
                end.other.reset()

    def new_port(self) -> int:
        """Return a port that no connection has used."""
        self._ports += 1
        return 10_000 + self._ports


class _Delayed:
    """A delayed call of one process, with the methods of IDelayedCall."""

    def __init__(self, reactor: "Reactor", delay: float, work: Callable[[], None]) -> None:
        self._reactor = reactor
        self._work = work
        self._planned: ScheduledCall = reactor.plan(delay, work)

    def active(self) -> bool:
        """Return whether the call is still scheduled."""
        return self._planned.active()

    def cancel(self) -> None:
        """Cancel the call."""
        self._planned.cancel()

    def reset(self, seconds_from_now: float) -> None:
        """Schedule the call again, this many seconds from now."""
        self._planned.cancel()
        self._planned = self._reactor.plan(seconds_from_now, self._work)


@implementer(IReactorTime, IReactorTCP, IReactorPluggableNameResolver)
class Reactor:
    """The reactor of one process, until `kill`."""

    def __init__(self, internet: Internet, host: str, clock: LocalClock, touched: Callable[[], None]) -> None:
        """`touched` is called before each call that the reactor makes."""
        self.internet = internet
        self.host = host
        self._clock = clock
        self._touched = touched
        self.is_alive = True
        self._ends: dict[Transport, None] = {}
        self.nameResolver = self

    # --- Life -----------------------------------------------------------------------------------------------------

    def run(self, work: Callable[..., Any], *arguments: Any) -> None:
        """Call `work` as this process, unless the process was killed."""
        if self.is_alive:
            self._touched()
            try:
                work(*arguments)
            except ProcessExited:
                pass

    def kill(self) -> None:
        """Kill the process. The other sides of its connections notice, unless the host has no power or is cut off."""
        self.is_alive = False
        internet = self.internet
        internet.listening = {at: port for at, port in internet.listening.items() if port[0] is not self}
        for end in list(self._ends):
            end.die()

    # --- IReactorTime ---------------------------------------------------------------------------------------------

    def seconds(self) -> float:
        """Return the monotonic time of the machine."""
        return self._clock.seconds()

    def callLater(self, delay: float, callable: Callable[..., Any], *args: Any, **kw: Any) -> Any:
        """Schedule a call, as IReactorTime defines it."""
        return _Delayed(self, delay, lambda: callable(*args, **kw))

    def plan(self, delay: float, work: Callable[[], None]) -> ScheduledCall:
        """Schedule a call that is made only if the process still runs."""
        return self._clock.callLater(delay, self.run, work)

    def getDelayedCalls(self) -> list[Any]:
        """Return nothing. The daemons only check that no call was scheduled before they replace the clock."""
        return []

    # --- Names ----------------------------------------------------------------------------------------------------

    def resolveHostName(self, receiver: Any, hostName: str, portNumber: int = 0, *_: Any, **__: Any) -> Any:
        """Return the address itself, because simulated hosts have no names."""
        receiver.resolutionBegan(None)
        receiver.addressResolved(IPv4Address("TCP", hostName, portNumber))
        receiver.resolutionComplete()
        return receiver

    def installNameResolver(self, resolver: Any) -> Any:
        """Fail, because no simulated process calls this."""
        raise AssertionError

    # --- IReactorTCP ----------------------------------------------------------------------------------------------

    def listenTCP(self, port: int, factory: Any, backlog: int = 50, interface: str = "") -> Any:
        """Open a port, as IReactorTCP defines it."""
        return Port(self, port, factory)

    def connectTCP(self, host: str, port: int, factory: Any, timeout: float = 30, bindAddress: Any = None) -> Any:
        """Start to connect, as IReactorTCP defines it."""
        return Connector(self, (host, port), factory, timeout)

    def opened(self, end: "Transport") -> None:
        """Register a connection of this process."""
        self._ends[end] = None

    def closed(self, end: "Transport") -> None:
        """Forget a connection."""
        self._ends.pop(end, None)


class Port:
    """An open port, with the methods of IListeningPort that are needed."""

    def __init__(self, reactor: Reactor, port: int, factory: Any) -> None:
        self._at = reactor.host, port
        self._reactor = reactor
        self._factory = factory
        assert self._at not in reactor.internet.listening
        reactor.internet.listening[self._at] = reactor, factory
        factory.doStart()

    def stopListening(self) -> None:
        """Close the port."""
        if self._reactor.internet.listening.pop(self._at, None) is not None:
            self._factory.doStop()


class Connector:
    """An attempt to connect, with the methods of IConnector."""

    def __init__(self, reactor: Reactor, to: tuple[str, int], factory: Any, timeout: float) -> None:
        self._reactor = reactor
        self._to = to
        self._factory = factory
        self._is_over = False
        self._made: Transport | None = None
        factory.doStart()
        factory.startedConnecting(self)
        self._timeout = reactor.callLater(timeout, lambda: self._fail(TimeoutError()))
        self._resend_seconds = RESEND_SECONDS_MIN
        self._knock()

    def stopConnecting(self) -> None:
        """Give up the attempt."""
        if not self._is_over:
            self._fail(UserError())

    def disconnect(self) -> None:
        """Give up the attempt, or close the connection that it has made."""
        self.stopConnecting()
        if self._made is not None:
            self._made.loseConnection()

    def getDestination(self) -> IPv4Address:
        """Return the address to connect to."""
        return IPv4Address("TCP", *self._to)

    def _knock(self) -> None:
        internet, reactor = self._reactor.internet, self._reactor
        if not internet.passes(reactor.host, self._to[0]):
            seconds, self._resend_seconds = self._resend_seconds, min(2 * self._resend_seconds, RESEND_SECONDS_MAX)
            internet.world.later(seconds, self._knock_again)
            return
        internet.world.later(internet.delay(), self._arrive)

    def _knock_again(self) -> None:
        if not self._is_over and self._reactor.is_alive:
            self._knock()

    def _arrive(self) -> None:
        if self._is_over or not self._reactor.is_alive:
            return
        internet = self._reactor.internet
        found = internet.listening.get(self._to)
        if found is None:
            internet.world.later(internet.delay(), self._reactor.run, self._fail, ConnectionRefusedError())
            return
        there, factory = found
        here = IPv4Address("TCP", self._reactor.host, internet.new_port())
        ours = Transport(self._reactor, here, IPv4Address("TCP", *self._to))
        theirs = Transport(there, IPv4Address("TCP", *self._to), here)
        ours.other, theirs.other = theirs, ours
        internet.connections[ours] = None
        there.run(lambda: theirs.connect(factory.buildProtocol(here)))
        internet.world.later(internet.delay(), self._reactor.run, self._succeed, ours)

    def _succeed(self, ours: "Transport") -> None:
        if self._is_over:
            ours.abortConnection()
            return
        self._is_over = True
        self._timeout.cancel()
        self._made = ours
        ours.connect(self._factory.buildProtocol(ours.getPeer()))

    def _fail(self, why: Exception) -> None:
        if not self._is_over:
            self._is_over = True
            if self._timeout.active():
                self._timeout.cancel()
            self._factory.clientConnectionFailed(self, Failure(why))
            self._factory.doStop()


@implementer(ITransport)
class Transport:
    """One end of a connection, like ITCPTransport. Unlike a real one, it never asks its producer to pause."""

    other: "Transport"

    def __init__(self, reactor: Reactor, here: IPv4Address, there: IPv4Address) -> None:
        self._reactor = reactor
        self._internet = reactor.internet
        self._here = here
        self._there = there
        self._protocol: Any = None
        self._is_open = True
        self._is_paused = False
        self._is_ending = False
        self._sent: deque[bytes | None] = deque()  # data that has not reached the other end; None closes the connection
        self._is_carrying = False
        self._resend_seconds = RESEND_SECONDS_MIN
        self._arrived: deque[bytes | None] = deque()  # data that the protocol has not received yet
        reactor.opened(self)

    def connect(self, protocol: Any) -> None:
        """Connect the protocol."""
        self._protocol = protocol
        if self._is_open:
            protocol.makeConnection(self)
            self._hand_over()
        else:
            # The connection is lost already. Tell the protocol immediately after it has begun.
            self._is_open = True
            protocol.makeConnection(self)
            self._lose(ConnectionLost())

    # --- As protocols see it --------------------------------------------------------------------------------------

    def getPeer(self) -> IPv4Address:
        """Return the other end's address."""
        return self._there

    def getHost(self) -> IPv4Address:
        """Return this end's address."""
        return self._here

    def write(self, data: bytes) -> None:
        """Send data."""
        if self._is_open and not self._is_ending:
            self._sent.append(data)
            self._carry()

    def loseConnection(self, *_: Any) -> None:
        """Close the connection when all data has been sent."""
        if self._is_open and not self._is_ending:
            self._is_ending = True
            self._sent.append(None)
            self._carry()

    def abortConnection(self) -> None:
        """Close the connection now."""
        if self._is_open and not self._is_ending:
            self._is_ending = True
            self._sent.clear()
            self._tell_other()
            self._reactor.callLater(0, lambda: self._lose(ConnectionAborted()))

    def writeSequence(self, data: Iterable[bytes]) -> None:
        """Send several pieces of data."""
        self.write(b"".join(data))

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Ignore the producer, because it never has to pause."""

    def pauseProducing(self) -> None:
        """Pass no data to the protocol until `resumeProducing`."""
        self._is_paused = True

    def resumeProducing(self) -> None:
        """Continue after `pauseProducing`."""
        if self._is_paused:
            self._is_paused = False
            self._reactor.callLater(0, self._hand_over)

    # --- On the way -----------------------------------------------------------------------------------------------

    def _carry(self) -> None:
        """Start to transfer what was written, unless a transfer is in progress."""
        if not self._is_carrying and self._sent:
            self._is_carrying = True
            self._internet.world.later(self._internet.delay(), self._arrive)

    def _arrive(self) -> None:
        self._is_carrying = False
        if not self._sent:
            return
        if not self._internet.passes(self._here.host, self._there.host):
            self._is_carrying = True
            self._internet.world.later(self._resend_seconds, self._arrive)
            self._resend_seconds = min(2 * self._resend_seconds, RESEND_SECONDS_MAX)
            return
        self._resend_seconds = RESEND_SECONDS_MIN
        other, pieces = self.other, list(self._sent)
        self._sent.clear()
        if not other._is_open:
            self.reset()
            return
        other._reactor.run(other._take, pieces)
        if pieces[-1] is None:
            self._reactor.run(self._lose, ConnectionDone())

    def _take(self, pieces: list[bytes | None]) -> None:
        self._arrived += pieces
        self._hand_over()

    def _hand_over(self) -> None:
        while self._arrived and self._protocol is not None and self._is_open and not self._is_paused:
            data = self._arrived.popleft()
            if data is None:
                self._lose(ConnectionDone())
            elif not self._is_ending:
                self._protocol.dataReceived(data)

    # --- The end --------------------------------------------------------------------------------------------------

    def reset(self) -> None:
        """Break the connection, because the other end does not know it any more."""
        self._internet.world.later(self._internet.delay(), self._reactor.run, self._lose, ConnectionLost())

    def die(self) -> None:
        """Close this end, because its process has ended."""
        if self._is_open:
            self._close()
            self._tell_other()

    def _tell_other(self) -> None:
        if self._internet.passes(self._here.host, self._there.host):
            self.other.reset()  # Sent once. If it is lost, the other end notices when it sends something.

    def _close(self) -> None:
        self._is_open = False
        self._sent.clear()
        self._arrived.clear()
        self._reactor.closed(self)
        self._internet.connections.pop(self, None)

    def _lose(self, why: Exception) -> None:
        if self._is_open:
            self._close()
            if self._protocol is not None:
                self._protocol.connectionLost(Failure(why))
