"""Registers a server with the managers every few seconds, and learns which keys and members its group should have.

A server answers clients even if it cannot reach the managers, because a group has its ranges in its own log.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet import error
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger

from madkv.addresses import Address, parse_nodes, show_address
from madkv.client.core.retry import RetryState
from madkv.client.core.router import Router
from madkv.errors import InvalidArgument, MadKVError, NotLeader, ProtocolError, Rejected, VersionMismatch, shown
from madkv.limits import CONNECT_SECONDS_MAX
from madkv.partitions import MANAGERS
from madkv.raft.configuration import Configuration
from madkv.ranges import Ownership
from madkv.rpc.client import RPCClientProtocol
from madkv.rpc.endpoint import connect, endpoint_to
from madkv.rpc.log_throttle import TransientFailureLog
from madkv.tls import check_hello
from madkv.wire import codec
from madkv.wire.boxes import Box, join_blob

if TYPE_CHECKING:
    from madkv.rpc.tls import Credentials

AGAIN_SECONDS = 2.0
"""The pause after a registration that was accepted."""
RETRY_SECONDS = 0.3
"""The pause after a registration that failed because managers or other replicas are missing."""
CALL_SECONDS_MAX = 2.0
"""How long a manager may send nothing while a call waits for its answer."""


@attrs.frozen
class Claim:
    """What a server tells the managers about itself."""

    partition: int
    replica: int
    disk: bytes
    api_port: int
    p2p_port: int
    peers: str
    """The other replicas' p2p addresses, as they were given, separated by commas; empty if the managers know them."""
    rf: int
    """The number of replicas that this makes."""
    address: str | None = None
    """The address of its whole machine, as `madkv start` got it."""

    def fields(self, cluster: str, has_vote: bool, leads: bool, **members: Configuration) -> bytes:
        """Encode the arguments of Register.

        `has_vote` says whether this disk is a voter of its group. A server that `leads` its group asks with that
        whether clients find it. `members` are those that `Node._member_readiness` returns.
        """
        return codec.fields(cluster=cluster, **attrs.asdict(self), has_vote=has_vote, leads=leads, **members)


@attrs.frozen
class Assignment:
    """The managers' answer to Register: what the server's group should own, and who should be in it."""

    cluster: str
    ownership: Ownership
    """The ranges that the group should own, with the epoch of the map."""
    first: Configuration | None
    """The group's first configuration; None until all its replicas have registered."""
    wanted: Configuration
    """The configuration that the group should have."""
    left: tuple[int, ...] = ()
    """The numbers of machines that have left. Their replicas must not be members any more."""
    missed: str = ""
    """The address at which clients look for this server but do not find it. Empty if they do, or if it did not ask."""
    found: tuple[int, ...] = ()
    """With `missed`, the numbers of the other replicas that clients find."""
    addresses: Mapping[str, Address] = attrs.field(factory=dict)
    """Where this server finds the other replicas of its group, and managers that have moved, by their names."""

    @classmethod
    def read(cls, box: Box) -> "Assignment":
        """Read the answer. Raises ProtocolError."""
        try:
            first = box.get(b"first")
            return cls(
                codec.take_answer_field(box, b"cluster").decode(),
                Ownership.decode(join_blob(box, b"ownership") or b""),
                None if first is None else Configuration.decode(first),
                Configuration.decode(codec.take_answer_field(box, b"wanted")),
                codec.take_ports(box, b"left") if box.get(b"left") else (),
                shown(box.get(b"missed", b""), 300),
                codec.take_ports(box, b"found") if box.get(b"found") else (),
                parse_nodes((join_blob(box, b"addresses") or b"").decode()) if box.get(b"addresses") else {},
            )
        except (ValueError, MadKVError) as error_found:
            raise ProtocolError(f"a manager's answer is malformed: {error_found}") from None


class Registration:
    """Registers repeatedly until it is stopped: one call at a time, on one connection to the leading manager."""

    log = Logger()

    def __init__(
        self,
        reactor: Any,
        managers: list[Address],
        claim: Claim,
        cluster: str,
        has_vote: Callable[[], bool],
        leads: Callable[[], bool],
        accepted: Callable[[Assignment], None],
        rejected: Callable[[Exception, bool], None],
        tls: "Credentials | None" = None,
        members: Callable[[], Mapping[str, Configuration]] = dict,
    ) -> None:
        """Prepare the registration of `claim`. `has_vote`, `leads`, `members` are called each time for `Claim.fields`.

        `accepted` gets each answer. `rejected` gets the error if a manager refuses this server, and whether that is
        only because no manager of its cluster answers at any of the addresses.
        """
        self._reactor = reactor
        self._router = Router(None, managers)
        self._tries = RetryState(self._router, MANAGERS)
        """The attempts since a manager has accepted this server."""
        self._claim = claim
        self.cluster = cluster
        self._has_vote = has_vote
        self._leads = leads
        self._members = members
        self._accepted = accepted
        self._rejected = rejected
        self._tls = tls
        self._connection: RPCClientProtocol | None = None
        """To the manager that was asked last, after it proved to be a manager of this server's cluster."""
        self._trouble = TransientFailureLog(reactor, self.log)
        """Logs lines about each manager, by its place in the list."""
        self._is_registered = False
        self._running: Deferred[None] | None = None
        self.hurry = False
        """Whether to register again soon, because the group is changing its members."""
        self.heard_of: dict[Address, None] = {}
        """The managers that peers have named. They count if none of the known ones answers: all may have left."""
        self._next: IDelayedCall | None = None

    def start(self) -> None:
        """Begin to register."""
        self._running = Deferred.fromCoroutine(self._run())
        self._running.addErrback(lambda failure: failure.trap(CancelledError))

    async def stop(self) -> None:
        """Stop, and close the connection."""
        if self._running is not None:
            self._running.cancel()
        if self._connection is not None:
            await self._connection.abort()

    async def _run(self) -> None:
        while True:
            try:
                pause = await self._register()
            except (CancelledError, GeneratorExit):
                raise
            except Exception:  # a bug; go on, or this server would never register again
                self.log.failure("the registration failed unexpectedly")
                pause = AGAIN_SECONDS
            await self._rest(RETRY_SECONDS if pause and self.hurry else pause)

    async def _rest(self, seconds: float) -> None:
        over: Deferred[None] = Deferred(lambda _: call.cancel())
        call = self._next = self._reactor.callLater(seconds, over.callback, None)
        await over

    def wake(self) -> None:
        """Register now, unless a call is in progress."""
        if self._next is not None and self._next.active():
            self._next.reset(0)

    async def _register(self) -> float:
        """Try once. Return how many seconds to wait before the next attempt."""
        is_stranger = True
        try:
            connection = await self._connected()
            is_stranger = False
            claim = self._claim.fields(self.cluster, self._has_vote(), self._leads(), **self._members())
            assignment = Assignment.read(await connection.call(codec.REGISTER, claim))
        except error.ConnectingCancelledError:
            raise CancelledError from None
        except (error.ConnectError, error.ConnectionClosed, error.DNSLookupError, MadKVError) as problem:
            if isinstance(problem, NotLeader) and self._connection is not None:
                await self._connection.abort()  # The next greeting names the managers that have joined since.
            return self._failed(problem, is_stranger)
        self._tries = RetryState(self._router, MANAGERS, self._tries.replica)
        # Those of machines that have joined may lead the next time.
        self._know(address for name, address in assignment.addresses.items() if name.partition(".")[0] == "m")
        if assignment.first is not None:
            self.cluster = assignment.cluster  # Until then the server may still join another cluster.
        if assignment.first is None:
            self._say("registered; waiting until every replica of the group has registered")
        elif self._trouble.recovered() or not self._is_registered:
            self._is_registered = True
            self.log.info("registered at the manager at {address}", address=show_address(self._address))
        self._accepted(assignment)
        return AGAIN_SECONDS if assignment.first is not None else RETRY_SECONDS

    def _know(self, managers: Iterable[Address]) -> None:
        known = self._router.addresses(MANAGERS)
        known += [address for address in managers if address not in known]

    def _failed(self, problem: Exception, is_stranger: bool) -> float:
        """Return how many seconds to wait after a failed attempt. Report a refusal that other managers would repeat.

        `is_stranger` says whether the other side has not proved to be a manager of this cluster. Then another process
        may have taken the address, and the other addresses may still be right.
        """
        is_refused = isinstance(problem, (Rejected, InvalidArgument, VersionMismatch))
        if isinstance(problem, NotLeader):
            self._say(f"looking for the manager that leads: {problem}")
        elif is_refused:
            self._say(f"the manager at {show_address(self._address)} refuses this server: {problem}")
        else:
            self._say(f"waiting for the manager at {show_address(self._address)}: {problem}")
        if is_stranger or not is_refused:
            try:
                if seconds := self._tries.failed(problem):
                    self._know(self.heard_of)
                return min(seconds, RETRY_SECONDS)
            except MadKVError:  # none of the addresses is that of a manager of this cluster
                self._know(self.heard_of)
                self._tries = RetryState(self._router, MANAGERS, self._tries.replica)
        self._rejected(problem, is_stranger)
        return AGAIN_SECONDS

    @property
    def _address(self) -> Address:
        return self._router.addresses(MANAGERS)[self._tries.replica]

    async def _connected(self) -> RPCClientProtocol:
        connection, at = self._connection, self._tries.replica
        if self._tries.choose() == at and connection is not None and connection.open:
            return connection
        if connection is not None:
            await connection.abort()
        endpoint = endpoint_to(self._address, self._reactor, CONNECT_SECONDS_MAX)
        if self._tls is not None:
            endpoint = self._tls.connecting(endpoint, self._reactor, self._address)
        connection = await connect(endpoint, lambda: RPCClientProtocol(self._reactor, CALL_SECONDS_MAX))
        try:
            hello = await connection.call(codec.HELLO, codec.hello_fields("m"))
            check_hello(connection.certified, hello)
            self._check_manager(hello)
            self._know(codec.take_managers(hello))
        except Exception:  # cancelled, too
            await connection.abort()
            raise
        self._connection = connection
        return connection

    def _check_manager(self, hello: Box) -> None:
        """Raise Rejected unless this answer to Hello comes from a manager of this server's cluster."""
        role, node, cluster = (shown(hello.get(name, b"")) for name in (b"role", b"node", b"cluster"))
        if role != "manager":
            what = "a server without managers" if role == "solo" else f"server {node or '?'}"
            raise Rejected(
                f"{show_address(self._address)} is {what}, not a manager; --managers is for the managers' addresses"
            )
        if self.cluster and cluster and cluster != self.cluster:
            raise Rejected(
                f"this server's directory belongs to cluster {shown(self.cluster.encode())}; these managers are those "
                f"of cluster {cluster}: see its --backer and its --managers"
            )

    def _say(self, text: str) -> None:
        """Log a line about the current manager, unless it was logged lately."""
        self._trouble.emit(self._tries.replica, text)
