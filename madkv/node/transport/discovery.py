"""Peer discovery for the nodes of a machine: finds peers whose addresses have changed. It needs no quorum.

While a peer is unreachable, the node probes every known machine address, including those given with `--join`. One
reachable peer is enough: PeerHello tells it this machine's address, and its response lists the others.
"""

import json
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.defer import TimeoutError as DeferredTimeout

from madkv.errors import MadKVError
from madkv.limits import PEER_CONNECT_SECONDS_MAX, PEER_HELLO_SECONDS_MAX, RETRY_SECONDS_MIN
from madkv.model.addresses import PORT_MAX, Address, show_address
from madkv.model.node_id import parse_node
from madkv.model.settings import shifted
from madkv.model.status import Status
from madkv.node.setup import Setup
from madkv.node.transport.clones import CloneGuard
from madkv.node.transport.peers import PeerLinks
from madkv.rpc.client import CONNECTION_ERRORS, RPCClientProtocol, dial
from madkv.tls import check_hello
from madkv.wire import codec
from madkv.wire.boxes import Box

if TYPE_CHECKING:  # at run time, OpenSSL is imported only with TLS
    from madkv.rpc.tls import Credentials

ROUND_SECONDS_MIN = 2.0
"""The minimum interval between two rounds of probes."""


@attrs.define(eq=False, kw_only=True)
class Discovery:
    """Probes addresses on behalf of one replica's links, until `stop`."""

    _reactor: Any
    _setup: Setup
    _links: PeerLinks
    _tls: "Credentials | None"
    _probes: dict[Address, Deferred[None]] = attrs.field(init=False, factory=dict)
    _is_stopped: bool = attrs.field(init=False, default=False)
    _next_round: float = attrs.field(init=False, default=-inf)

    def check_previous_address(self, guard: CloneGuard, proceed: Callable[[], None]) -> None:
        """Call `proceed`, unless this machine has a new address and the original that it was copied from is still
        running at the previous one.

        The check is skipped for a copy of a single-machine store, which has no peers to confuse and may run as a
        separate store.
        """
        previous, links = self._setup.moved_from, self._links
        if previous is None or not links.replicas:
            proceed()
            return

        def probed(status: Box | None) -> None:
            if status is not None and self._is_rival(status):
                guard.rival_found(show_address(previous), is_older=True)
            else:
                proceed()

        self._probe(previous, probed, codec.STATUS)

    def _is_rival(self, response: Box) -> bool:
        """Return whether a status response comes from another process with this disk id. The previous address may also
        lead to this very process.
        """
        try:
            status: Status = json.loads(codec.take_answer_blob(response, b"status"))
        except MadKVError, ValueError, RecursionError:
            return False
        return (
            isinstance(status, dict)
            and status.get("disk") == self._links.member.disk.hex()
            and status.get("incarnation") != self._links.incarnation.id.decode()
        )

    def search(self) -> None:
        """Probe every known address at which no peer is connected, unless that was done recently."""
        setup, links, now = self._setup, self._links, self._reactor.seconds()
        if now < self._next_round or self._is_stopped:
            return
        self._next_round = now + ROUND_SECONDS_MIN
        # A link may still look connected after another machine or cluster has taken over its address. A ping finds out.
        links.ping()
        cache = links.address_cache
        # A manager is cached at its machine's address. If each partition has its own port, add this group's offset.
        cached = [
            shifted(each, setup.port_offset * name.startswith("m")) for name in cache for each in cache.candidates(name)
        ]
        known = [*setup.seeds, setup.moved_from, *cached]
        skipped = {links.advertised, *links.connected_addresses, *self._probes}
        for address in dict.fromkeys(known):
            if address is not None and address not in skipped and address[1] <= PORT_MAX:
                self._probe(address, partial(self._identified, address))

    def _identified(self, address: Address, hello: Box | None) -> None:
        if hello is not None:
            self._links.add_hint(parse_node(hello[b"node"].decode()).replica or 0, address)

    def stop(self) -> None:
        """Cancel the probes in progress."""
        self._is_stopped = True
        for probe in list(self._probes.values()):
            probe.cancel()

    def _probe(self, address: Address, probed: Callable[[Box | None], None], command: bytes = b"") -> None:
        """Call `probed` with the response to `command` (by default, to Hello), or with None if no peer responds at the
        address.
        """

        def finished(response: Box | None) -> None:
            del self._probes[address]
            if not self._is_stopped:
                probed(response)

        def failed(failure: Any) -> None:
            if not failure.check(*CONNECTION_ERRORS, MadKVError, CancelledError, DeferredTimeout):
                self._links.log.failure("a probe failed unexpectedly", failure)

        probe: Deferred[Any] = Deferred.fromCoroutine(self._query(address, command))
        self._probes[address] = probe
        probe.addTimeout(PEER_CONNECT_SECONDS_MAX + PEER_HELLO_SECONDS_MAX, self._reactor)
        probe.addErrback(failed).addCallback(finished)

    async def _query(self, address: Address, command: bytes) -> Box | None:
        links = self._links
        with await dial(
            self._reactor,
            address,
            partial(RPCClientProtocol, self._reactor),
            tls=self._tls,
            checks_host=False,  # The address may be one that the peer connected from, and not in its certificate.
            seconds=PEER_CONNECT_SECONDS_MAX,
            stagger_seconds=RETRY_SECONDS_MIN,
            source=links.source,
        ) as connection:
            hello: Box = await connection.call(codec.HELLO, codec.hello_fields(links.group))
            check_hello(connection.certified, hello)
            node = hello.get(b"node", b"").decode("ascii", "replace")
            parse_node(node)
            if node.partition(".")[0] != links.group or hello.get(b"cluster") != links.cluster.encode():
                return None
            return await connection.call(command, b"") if command else hello
