"""The connection that a replica opens to one of its peers. peers.py describes where it looks for the peer."""

from functools import partial
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.error import ConnectError, ConnectingCancelledError, ConnectionLost, DNSLookupError
from twisted.internet.interfaces import IDelayedCall, ISystemHandle
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from madkv.addresses import Address, show_address
from madkv.errors import MadKVError, Rejected, UnknownCommand, VersionMismatch
from madkv.limits import (
    CLOSE_SECONDS_MAX,
    PEER_CONNECT_SECONDS_MAX,
    PEER_HELLO_SECONDS_MAX,
    PEER_UNACKNOWLEDGED_SECONDS_MAX,
    RETRY_SECONDS_MAX,
    RETRY_SECONDS_MIN,
)
from madkv.raft.configuration import Member
from madkv.rpc.client import RPCClientProtocol
from madkv.rpc.endpoint import connect, endpoint_to
from madkv.rpc.keepalive import DeadPeerDetector
from madkv.rpc.log_throttle import TransientFailureLog
from madkv.rpc.protocol import why_lost
from madkv.wire import codec
from madkv.wire.codec import take_answer_field, take_answer_integer

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.node.peers import PeerLinks
    from madkv.rpc.tls import Credentials

HINTS_MAX = 4
"""How many addresses of one peer are tried that others have named."""
_EXPECTED = (MadKVError, ConnectError, ConnectingCancelledError, ConnectionLost, DNSLookupError)


class OutgoingProtocol(RPCClientProtocol):
    """A connection to a peer: PeerHello and its answer, then boxes in one direction."""

    def __init__(self, reactor: Any) -> None:
        super().__init__(reactor)
        self.disk = b""
        """The disk on the other side."""
        self.ended: Deferred[str] = Deferred()
        """Fires with the reason when the connection ends."""
        self.watch: DeadPeerDetector | None = None

    def connectionMade(self) -> None:
        """Begin to watch for a machine that does not answer any more."""
        super().connectionMade()
        if ISystemHandle.providedBy(self.transport):
            handle: Any = self.transport.getHandle()
            seconds = PEER_UNACKNOWLEDGED_SECONDS_MAX
            why = f"its machine has acknowledged nothing for {seconds:g} seconds"
            self.watch = DeadPeerDetector(self._clock, handle, seconds, partial(self.drop, why))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fire `ended`."""
        super().connectionLost(reason)
        if self.watch is not None:
            self.watch.stop()
        if not self.ended.called:  # it may have been cancelled
            self.ended.callback(self._why_dropped or why_lost(reason))


@attrs.define(eq=False, slots=False)
class Link:
    """Keeps a connection to one peer, with new attempts whenever there is none, until it is stopped."""

    _links: "PeerLinks"
    _reactor: Any
    _replica: int
    _address: Address | None
    """As in the options."""
    _found: Address | None
    """Where the peer was found last, also before a restart."""
    _tls: "Credentials | None"
    _only: bytes | None = None
    """The disk of a guest. Its link ends if another one answers, since it would displace the usual link there."""

    def __attrs_post_init__(self) -> None:
        self._name = self._links.name_of(self._replica)
        self._seen_at: Address | None = None
        """The address from which the peer has connected, unless it was found since then."""
        self._hints: list[Address] = []
        """Where others say that it is, the oldest first."""
        self._was_found = self._found is not None
        """Whether it was found before the last restart. So the options were right once."""
        self._is_refused = False
        """Whether these options seem to be wrong: the last attempt led to another replica."""
        self._peer = self._name
        self._trouble = TransientFailureLog(self._reactor, self._links.log)
        self._was_lost = self.is_over = False
        self._delay = RETRY_SECONDS_MIN
        self._next_attempt: IDelayedCall | None = None
        self._running: Deferred[Any] = succeed(None)
        self.protocol: OutgoingProtocol | None = None
        """The connection, once the peer has accepted it."""
        self.disk: bytes | None = None
        """The disk on the other side of the last connection."""

    @property
    def addresses(self) -> list[Address]:
        """Return where the peer is, or else where it may be, the likeliest place first."""
        known = [self._found] if self.protocol else [self._found, self._address, *self._hints[-1:]]
        return [*dict.fromkeys(filter(None, known))]

    def start(self) -> None:
        """Begin to connect."""
        self._running = Deferred.fromCoroutine(self._keep_connected())
        self._running.addErrback(lambda failure: failure.trap(CancelledError))

    def stop(self) -> Deferred[Any]:
        """Make no further attempt. Fires when the connection is closed."""
        self.is_over = True
        self._running.cancel()
        return self._running

    async def _keep_connected(self) -> None:
        clock = self._reactor
        while True:
            began = clock.seconds()
            tried: list[Address] = []
            while (address := self._next_address(tried)) is not None:
                tried.append(address)
                why = await self._connect_once(address)
                if self.is_over:  # an attempt that is cancelled looks like one that has failed
                    return
                self._trouble.emit(self._peer, why)
            if not tried:
                self._trouble.emit(self._peer, f"looking for {self._name}: no address of it is known yet")
            # The delay counts from the beginning of one attempt to that of the next, however long an attempt takes.
            seconds = max(0.0, began + self._delay - clock.seconds())
            self._delay = min(2 * self._delay, RETRY_SECONDS_MAX)
            await self._rest(seconds)

    def _next_address(self, tried: list[Address]) -> Address | None:
        """Return where to look next for the peer after these addresses; None if there is no other one."""
        hints = [] if self._is_refused and not self._links.was_taken else [self._found, *self._hints]
        return next((each for each in (self._address, self._seen_at, *hints) if each and each not in tried), None)

    async def _rest(self, seconds: float) -> None:
        over: Deferred[None] = Deferred(lambda _: call.cancel())
        call = self._next_attempt = self._reactor.callLater(seconds, over.callback, None)
        await over

    def hurry(self, address: Address | None) -> None:
        """Make the next attempt now, if it is due later: the peer is running, and listens at this address."""
        self._seen_at = address
        if self._next_attempt is not None and self._next_attempt.active():
            self._next_attempt.reset(0)

    def told(self, address: Address) -> None:
        """Note where the peer may be, in case that it is not found elsewhere."""
        if self.protocol is None and address not in (self._address, self._found, *self._hints):
            self._hints = [*self._hints, address][-HINTS_MAX:]

    async def known_level(self) -> int:
        """Return the highest level that the peer knows. Raises MadKVError.

        This uses a separate connection, because the first version closes one on which it receives this command.
        """
        if self.protocol is None or self._found is None:
            raise MadKVError("there is no connection to it")  # Another node may have its address by now.
        try:
            protocol = await connect(
                self._endpoint_to(self._found), lambda: RPCClientProtocol(self._reactor, PEER_HELLO_SECONDS_MAX)
            )
            try:
                asked = protocol.call(codec.KNOWN_LEVEL, codec.fields(group=self._links.group))
                return take_answer_integer(await asked, b"level")
            finally:
                await protocol.abort()
        except UnknownCommand:
            return 1
        except (ConnectError, ConnectingCancelledError, ConnectionLost, DNSLookupError) as error:
            raise MadKVError(str(error)) from None

    def _endpoint_to(self, address: Address) -> Any:
        # RETRY_SECONDS_MIN is the pause before the next address of a host name is tried. It is short, because it also
        # delays the failure of the last one.
        source = self._links.source
        endpoint = endpoint_to(address, self._reactor, PEER_CONNECT_SECONDS_MAX, RETRY_SECONDS_MIN, source)
        if self._tls is None:
            return endpoint
        # A certificate may have the host name only, and not the IP address from which the peer has connected.
        named = address if address == self._address else ("", address[1])
        return self._tls.connecting(endpoint, self._reactor, named, self._name)

    async def _connect_once(self, address: Address) -> str:
        """Connect, and wait until the connection ends. Return a line that says why there is none any more."""
        self._peer, self._is_refused = f"{self._name} ({show_address(address)})", False
        try:
            attempt = connect(self._endpoint_to(address), lambda: OutgoingProtocol(self._reactor))
            # The endpoint limits the time for each address of a name, but not for the lookup of the name.
            protocol: Any = await attempt.addTimeout(2 * PEER_CONNECT_SECONDS_MAX, self._reactor)
            try:
                return f"no connection to {self._peer}: {await self._use(protocol, address)}"
            finally:
                self.protocol = None
                if protocol.open:
                    await self._close(protocol)
        except (Rejected, VersionMismatch) as error:
            self._delay = RETRY_SECONDS_MAX
            why = f"{self._peer} refuses this replica: {error}"
            if isinstance(error, Rejected) and address == self._address and not self._was_found:
                self._is_refused = True
                self._links.disagreed(self._replica, why)
            return why
        except UnknownCommand:  # a node's port for clients
            return f"no connection to {self._peer}: it is not a p2p port; see --peers"
        except DeferredTimeout:
            return f"no connection to {self._peer}: no answer"
        except _EXPECTED as error:
            return f"no connection to {self._peer}: {error}"
        except CancelledError:
            raise
        except Exception:
            self._links.log.failure("a connection to {peer} failed unexpectedly", peer=self._peer)
            return f"no connection to {self._peer}"

    async def _use(self, protocol: OutgoingProtocol, address: Address) -> str:
        links = self._links
        hello = codec.fields(
            version=links.level(),
            cluster=links.cluster,
            group=links.group,
            **links.member._asdict(),
            to=self._replica,
            ports=links.ports,
        )
        answer = await protocol.call(codec.PEER_HELLO, hello).addTimeout(PEER_HELLO_SECONDS_MAX, self._reactor)
        self.disk = protocol.disk = take_answer_field(answer, b"disk")
        if self._only not in (None, self.disk):
            self.is_over = True
            return "another disk answers"
        self.protocol, self._found = protocol, address
        self._seen_at, self._hints = None, []
        links.address_cache.note({self._name: address})
        links.taken(self, Member(self._replica, protocol.disk))
        links.heard(answer, address[0])
        if self._was_lost:
            links.on_event("back", self._replica)
        self._trouble.forget(self._peer)
        links.log.info("connected to {peer}", peer=self._peer)
        since = self._reactor.seconds()
        why = await protocol.ended
        self._was_lost = True
        links.on_event("lost", self._replica)
        if self._reactor.seconds() - since >= RETRY_SECONDS_MAX:
            self._delay = RETRY_SECONDS_MIN
            self._trouble.recovered()
        return why

    async def _close(self, protocol: OutgoingProtocol) -> None:
        """Close a connection. When this replica ends, first give it time to send what is waiting."""
        if not self._links.is_stopped:
            await protocol.abort()
            return
        protocol.finish()
        overdue = self._reactor.callLater(CLOSE_SECONDS_MAX, protocol.transport.abortConnection)
        await protocol.closed
        if overdue.active():
            overdue.cancel()
