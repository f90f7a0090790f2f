"""A simulated Twisted reactor for each process: timers, listening ports, and TCP over a simulated network.

It runs the same endpoints, protocols and Deferreds as twistd. A killed process's reactor fires no more callbacks.

TCP delivers all data in order, so network partitions and packet loss only delay it. A connection breaks when one of its
processes exits, when one side aborts it, or when the other side no longer recognises it.
"""

from collections import deque
from collections.abc import Callable, Iterable
from itertools import combinations
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred
from twisted.internet.error import (
    ConnectionAborted,
    ConnectionDone,
    ConnectionLost,
    ConnectionRefusedError,
    TimeoutError,
    UserError,
)
from twisted.internet.interfaces import IReactorPluggableNameResolver, IReactorTCP, IReactorTime, ITransport
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from zope.interface import implementer

from madkv.model.rights import Identity
from tools.sim.world import LocalClock, ScheduledCall, World

RESEND_SECONDS_MIN = 0.2
RESEND_SECONDS_MAX = 1.6
DELAY_SECONDS_MIN = 0.0001
LAGS_SECONDS = 0.01, 0.05, 0.2


class ProcessExited(BaseException):
    """Raised to unwind the stack of a simulated process that has just exited."""


class Internet:
    """The network between hosts, with all listening ports and connections."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.listening: dict[tuple[str, int], tuple[Reactor, Any]] = {}
        self.cut: set[frozenset[str]] = set()
        """Pairs of hosts that cannot reach each other."""
        self.dark: set[str] = set()
        """Powered-off hosts. They send no reset when a process dies."""
        self.names: dict[str, str] = {}
        """The DNS: IP addresses by host name."""
        self.loss = 0.0
        self.delay_max = 0.003
        self.distance: dict[str, float] = {}
        """Per host: seconds added to the latency of the data that it sends or receives."""
        self.lags: dict[frozenset[str], float] = {}
        """The same per pair of hosts."""
        self.connections: dict[Transport, None] = {}
        """The client sides of open connections, in order of creation."""
        self.accepted: Callable[[Transport], None] = lambda transport: None
        """Called with the listening side of a new connection, before it has a protocol."""
        self._ports = 0

    def delay(self) -> float:
        """Return a random latency in seconds."""
        return self.world.rng.uniform(DELAY_SECONDS_MIN, self.delay_max)

    def passes(self, one: str, other: str) -> bool:
        """Return whether a packet sent now would arrive."""
        return (
            not self.dark & {one, other}
            and frozenset((one, other)) not in self.cut
            and not (self.loss and self.world.rng.random() < self.loss)
        )

    def slow_down(self, hosts: Iterable[str]) -> None:
        """Give a third of the links between these hosts a longer delay, so that messages overtake each other."""
        rng = self.world.rng
        self.lags = {
            frozenset(pair): rng.choice(LAGS_SECONDS) for pair in combinations(hosts, 2) if rng.random() < 1 / 3
        }

    def latency(self, one: str, other: str) -> float:
        """Return the seconds that data takes from one host to another."""
        distance = self.distance.get(one, 0.0) + self.distance.get(other, 0.0)
        return self.delay() + distance + (self.lags.get(frozenset((one, other)), 0.0) if self.lags else 0.0)

    def break_connections(self, host: str) -> None:
        """Reset all connections of a host, like a firewall or proxy that has lost its state."""
        for transport in list(self.connections):
            if host in (transport.getHost().host, transport.getPeer().host):
                transport.reset()
                transport.other.reset()

    def new_port(self) -> int:
        """Return an unused ephemeral port."""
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
        """Reschedule the call for this many seconds from now."""
        self._planned.cancel()
        self._planned = self._reactor.plan(seconds_from_now, self._work)


@implementer(IReactorTime, IReactorTCP, IReactorPluggableNameResolver)
class Reactor:
    """The reactor of one process, until `kill`."""

    def __init__(self, internet: Internet, host: str, clock: LocalClock, touched: Callable[[], None]) -> None:
        """`touched` is called before each callback that the reactor runs."""
        self.internet = internet
        self.host = host
        self._clock = clock
        self._touched = touched
        self.is_alive = True
        self._transports: dict[Transport, None] = {}
        self.nameResolver = self

    # --- Lifecycle ------------------------------------------------------------------------------------------------

    def run(self, work: Callable[..., Any], *arguments: Any) -> None:
        """Call `work` as this process, unless the process was killed."""
        if self.is_alive:
            self._touched()
            try:
                work(*arguments)
            except ProcessExited:
                pass

    def kill(self) -> None:
        """Kill the process. Its peers see a reset, unless the host is powered off or partitioned from them."""
        self.is_alive = False
        internet = self.internet
        internet.listening = {at: port for at, port in internet.listening.items() if port[0] is not self}
        for transport in list(self._transports):
            transport.die()

    # --- IReactorTime ---------------------------------------------------------------------------------------------

    def seconds(self) -> float:
        """Return the machine's monotonic time."""
        return self._clock.seconds()

    def callLater(self, delay: float, callable: Callable[..., Any], *args: Any, **kw: Any) -> Any:
        """Schedule a call (IReactorTime)."""
        return _Delayed(self, delay, lambda: callable(*args, **kw))

    def plan(self, delay: float, work: Callable[[], None]) -> ScheduledCall:
        """Schedule a call that runs only if the process is still alive."""
        return self._clock.callLater(delay, self.run, work)

    def callInThread(self, work: Callable[..., None], *arguments: Any) -> None:
        """Run blocking work, which takes no simulated time."""
        self.callLater(0, work, *arguments)

    def in_thread(self, work: Callable[..., Any], *arguments: Any) -> Deferred[Any]:
        """Stand in for `deferToThread`. The work begins after a short delay."""
        return deferLater(self, self.internet.delay(), work, *arguments)

    def getDelayedCalls(self) -> list[Any]:
        """Return an empty list. The daemons only check that nothing is scheduled before they replace the clock."""
        return []

    # --- Names ----------------------------------------------------------------------------------------------------

    def resolveHostName(self, receiver: Any, hostName: str, portNumber: int = 0, *_: Any, **__: Any) -> Any:
        """Resolve a name from `Internet.names`. Any other name stands for the host of that name."""
        receiver.resolutionBegan(None)
        receiver.addressResolved(IPv4Address("TCP", self.internet.names.get(hostName, hostName), portNumber))
        receiver.resolutionComplete()
        return receiver

    def installNameResolver(self, resolver: Any) -> Any:
        """Fail, because no simulated process calls this."""
        raise AssertionError

    # --- IReactorTCP ----------------------------------------------------------------------------------------------

    def listenTCP(self, port: int, factory: Any, backlog: int = 50, interface: str = "") -> Any:
        """Listen on a port (IReactorTCP)."""
        return Port(self, port, factory)

    def connectTCP(self, host: str, port: int, factory: Any, timeout: float = 30, bindAddress: Any = None) -> Any:
        """Start connecting (IReactorTCP)."""
        return Connector(self, (host, port), factory, timeout)

    def opened(self, transport: "Transport") -> None:
        """Register a connection of this process."""
        self._transports[transport] = None

    def closed(self, transport: "Transport") -> None:
        """Unregister a connection."""
        self._transports.pop(transport, None)


class Port:
    """A listening port, with the required subset of IListeningPort."""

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
    """A connection attempt, with the methods of IConnector."""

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
        self._send_syn()

    def stopConnecting(self) -> None:
        """Cancel the attempt."""
        if not self._is_over:
            self._fail(UserError())

    def disconnect(self) -> None:
        """Cancel the attempt, or close the established connection."""
        self.stopConnecting()
        if self._made is not None:
            self._made.loseConnection()

    def getDestination(self) -> IPv4Address:
        """Return the address to connect to."""
        return IPv4Address("TCP", *self._to)

    def _send_syn(self) -> None:
        internet, reactor = self._reactor.internet, self._reactor
        if not internet.passes(reactor.host, self._to[0]):
            seconds, self._resend_seconds = self._resend_seconds, min(2 * self._resend_seconds, RESEND_SECONDS_MAX)
            internet.world.later(seconds, self._resend_syn)
            return
        internet.world.later(internet.delay(), self._arrive)

    def _resend_syn(self) -> None:
        if not self._is_over and self._reactor.is_alive:
            self._send_syn()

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
        internet.accepted(theirs)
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
    """One side of a connection, like ITCPTransport. Unlike a real one, it never pauses its producer."""

    other: "Transport"
    certified_names: frozenset[str] | None = None
    identity: Identity | None = None
    """These two stand for the result of a TLS handshake."""
    sending: Callable[[bytes], None] | None = None
    """Called with all data that this side sends."""

    def __init__(self, reactor: Reactor, here: IPv4Address, there: IPv4Address) -> None:
        self._reactor = reactor
        self._internet = reactor.internet
        self._here = here
        self._there = there
        self.protocol: Any = None
        self._is_open = True
        self._is_paused = False
        self._is_closing = self._is_aborted = False
        self._sent: deque[bytes | None] = deque()  # data in flight; None stands for FIN
        self._is_transmitting = False
        self._resend_seconds = RESEND_SECONDS_MIN
        self._arrived: deque[bytes | None] = deque()  # data not yet delivered to the protocol
        reactor.opened(self)

    def connect(self, protocol: Any) -> None:
        """Attach the protocol."""
        self.protocol = protocol
        if self._is_open:
            protocol.makeConnection(self)
            self._deliver()
        else:
            # The connection is already lost. Notify the protocol right after `makeConnection`.
            self._is_open = True
            protocol.makeConnection(self)
            self._lose(ConnectionLost())

    # --- Transport interface --------------------------------------------------------------------------------------

    def getPeer(self) -> IPv4Address:
        """Return the remote address."""
        return self._there

    def getHost(self) -> IPv4Address:
        """Return the local address."""
        return self._here

    def write(self, data: bytes) -> None:
        """Send data."""
        if self._is_open and not self._is_closing:
            if self.sending is not None:
                self.sending(data)
            self._sent.append(data)
            self._transmit()

    def loseConnection(self, *_: Any) -> None:
        """Close the connection once all data has been sent."""
        if self._is_open and not self._is_closing:
            self._is_closing = True
            self._sent.append(None)
            self._transmit()

    def abortConnection(self) -> None:
        """Close the connection immediately, even if `loseConnection` is still waiting for an unreachable peer."""
        if self._is_open and not self._is_aborted:
            self._is_closing = self._is_aborted = True
            self._sent.clear()
            self._send_reset()
            self._reactor.callLater(0, lambda: self._lose(ConnectionAborted()))

    def writeSequence(self, data: Iterable[bytes]) -> None:
        """Send a sequence of buffers."""
        self.write(b"".join(data))

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Ignore the producer, because it never has to pause."""

    def unregisterProducer(self) -> None:
        """Do nothing, like `registerProducer`."""

    def pauseProducing(self) -> None:
        """Stop delivering data to the protocol until `resumeProducing`."""
        self._is_paused = True

    def resumeProducing(self) -> None:
        """Resume delivering data."""
        if self._is_paused:
            self._is_paused = False
            self._reactor.callLater(0, self._deliver)

    # --- Transmission ---------------------------------------------------------------------------------------------

    def _transmit(self) -> None:
        """Start transmitting buffered data, unless a transmission is in progress."""
        if not self._is_transmitting and self._sent:
            self._is_transmitting = True
            internet = self._internet
            internet.world.later(internet.latency(self._here.host, self._there.host), self._arrive)

    def _arrive(self) -> None:
        self._is_transmitting = False
        if not self._sent:
            return
        if not self._internet.passes(self._here.host, self._there.host):
            self._is_transmitting = True
            self._internet.world.later(self._resend_seconds, self._arrive)
            self._resend_seconds = min(2 * self._resend_seconds, RESEND_SECONDS_MAX)
            return
        self._resend_seconds = RESEND_SECONDS_MIN
        other, segments = self.other, list(self._sent)
        self._sent.clear()
        if not other._is_open:
            self.reset()
            return
        other._reactor.run(other._take, segments)
        if segments[-1] is None:
            self._reactor.run(self._lose, ConnectionDone())

    def _take(self, segments: list[bytes | None]) -> None:
        self._arrived += segments
        self._deliver()

    def _deliver(self) -> None:
        while self._arrived and self.protocol is not None and self._is_open and not self._is_paused:
            data = self._arrived.popleft()
            if data is None:
                self._lose(ConnectionDone())
            elif not self._is_closing:
                self.protocol.dataReceived(data)

    # --- Teardown -------------------------------------------------------------------------------------------------

    def reset(self) -> None:
        """Reset the connection, because the peer no longer recognises it."""
        self._internet.world.later(self._internet.delay(), self._reactor.run, self._lose, ConnectionLost())

    def die(self) -> None:
        """Close this side, because its process has exited."""
        if self._is_open:
            self._close()
            self._send_reset()

    def _send_reset(self) -> None:
        if self._internet.passes(self._here.host, self._there.host):
            self.other.reset()  # Sent once. If it is lost, the peer finds out on its next write.

    def _close(self) -> None:
        self._is_open = False
        self._sent.clear()
        self._arrived.clear()
        self._reactor.closed(self)
        self._internet.connections.pop(self, None)

    def _lose(self, why: Exception) -> None:
        if self._is_open:
            self._close()
            if self.protocol is not None:
                self.protocol.connectionLost(Failure(why))
