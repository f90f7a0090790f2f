"""Cluster bootstrap: how managers with empty directories discover each other and agree on a first configuration.

An empty disk may be new or may have lost its data, and a disk that has lost its votes must not vote again. So the group
only forms when all of its managers are empty at the same time. Each manager polls every other one. The response carries
the peer's disk id, which is random and survives crashes, and the disks that the peer has *seen*. A manager decides on
the first configuration once every peer has seen exactly the same disks as itself.

A response from every peer is not enough. Suppose A responds to B, loses its disk, and then responds to C with a new
disk id. B and C would decide on different groups.

A manager learns a peer's disk id only from responses to its own requests, and has at most one request outstanding per
peer. So a delayed message cannot resurrect a lost disk.

A non-empty peer responds with its group's first configuration. If that includes this disk, the others decided while
this manager was down. Otherwise this disk replaces a lost one, and the peer accepts it only if the operator has retired
the lost one (`madkv replace-disk`).

If two managers have different settings, the one that started later exits with a one-line reason.
"""

from collections.abc import Callable

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from madkv.errors import Busy, Interrupted, InvalidArgument, MadKVError, NotLeader, ProtocolError, Rejected
from madkv.manager.cluster_state import cluster_id
from madkv.model.advice import first_start
from madkv.model.settings import Settings, check_ports
from madkv.raft.configuration import Configuration, Member
from madkv.rpc.client import CONNECTION_ERRORS
from madkv.rpc.log_throttle import TransientFailureLog
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.registration import check_disk

POLL_SECONDS = 0.2
"""The delay between a response or failure and the next request to the same peer."""

_EXPECTED = (*CONNECTION_ERRORS, MadKVError, TimeoutError, CancelledError)


@attrs.frozen
class IntroduceRequest:
    """The Introduce request, in which a manager with an empty directory describes itself."""

    member: Member
    ports: tuple[int, ...]
    """The configured p2p ports of all managers, by number. The sender's own port is 0 if it has none."""
    age_ms: int
    """How long the sender has been bootstrapping."""
    settings: Settings

    def fields(self) -> bytes:
        """Encode the arguments."""
        return codec.fields(**self.member._asdict(), ports=self.ports, age=self.age_ms, settings=self.settings)

    @classmethod
    def read(cls, box: Box) -> "IntroduceRequest":
        """Decode the arguments. Raises InvalidArgument."""
        disk = check_disk(codec.take_bytes(box, b"disk"))
        try:
            settings = Settings.decode(codec.take_blob(box, b"settings"))
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
        member = Member(codec.take_integer(box, b"replica"), disk)
        return cls(member, codec.take_ports(box, b"ports"), codec.take_integer(box, b"age"), settings)

    def check(self, here: int, ports: tuple[int, ...], settings: Settings, *, may_have_moved: bool = False) -> None:
        """Raise Rejected if the sender's options conflict with those of manager `here`.

        `ports` and `settings` belong to manager `here`. With `may_have_moved`, addresses and ports may differ, since
        nodes can move after bootstrap.
        """
        name, other = f"m.{self.member.replica}", f"m.{here}"
        if len(self.ports) != len(ports):
            raise Rejected(f"{name} has --peers for {len(self.ports)} managers, {other} for {len(ports)}")
        if not self.member.replica < len(ports):
            raise Rejected(f"{name} is not one of {len(ports)} managers: numbers start at 0")
        difference = self.settings.difference(settings, may_have_moved=may_have_moved)
        if difference is not None:
            raise Rejected(f"{name} was started with {difference} as on {other}")
        if not may_have_moved:
            check_ports("m", self.member.replica, self.ports, here, ports)


@attrs.frozen
class IntroduceResponse:
    """The response to Introduce."""

    member: Member
    seen: Configuration
    """The empty managers that the responder has seen, including itself. It has no members if the responder already has
    a store.
    """
    first: Configuration | None = None
    """The first configuration of the responder's group; None while the responder is empty."""

    def fields(self) -> bytes:
        """Encode the response."""
        cluster = "" if self.first is None else cluster_id(self.first)
        return codec.fields(**self.member._asdict(), seen=self.seen, cluster=cluster, first=self.first)

    @classmethod
    def read(cls, box: Box) -> "IntroduceResponse":
        """Decode the response. Raises ProtocolError."""
        try:
            first = box.get(b"first")
            return cls(
                Member(codec.take_answer_integer(box, b"replica"), codec.take_answer_field(box, b"disk")),
                Configuration.decode(codec.take_answer_field(box, b"seen")),
                None if first is None else Configuration.decode(first),
            )
        except ValueError as error:
            raise ProtocolError(f"a manager's response is malformed: {error}") from None


@attrs.define(eq=False, slots=False, kw_only=True)
class Bootstrap:
    """The bootstrap protocol, which polls the peers until agreement or `stop`. A sole manager decides immediately."""

    log = Logger()

    _clock: IReactorTime
    _me: Member
    _settings: Settings
    _ports: tuple[int, ...]
    """The managers' p2p ports, as in IntroduceRequest."""
    _send: Callable[[int, IntroduceRequest], Deferred[IntroduceResponse]]
    """A function that sends Introduce to a manager, with a timeout."""
    _decided: Callable[[Configuration], None]
    """The success callback, which receives the group's first configuration."""
    _failed: Callable[[str], None]
    """The failure callback, which receives the reason why this manager cannot join the group."""
    _is_stopped: bool = attrs.field(init=False, default=False)
    _responses: dict[int, IntroduceResponse] = attrs.field(init=False, factory=dict)
    _with_store: set[int] = attrs.field(init=False, factory=set)
    """The peers whose last response was a temporary refusal, as from a group that exists but has no leader."""
    _pending: dict[int, Deferred[None]] = attrs.field(init=False, factory=dict)
    _timers: dict[int, IDelayedCall] = attrs.field(init=False, factory=dict)

    def __attrs_post_init__(self) -> None:
        self._peers = frozenset(range(len(self._ports))) - {self._me.replica}
        self._started_at = self._clock.seconds()
        self._failures = TransientFailureLog(self._clock, self.log)

    def start(self) -> None:
        """Start polling the peers."""
        self._decide_if_possible()
        for peer in sorted(self._peers):
            if not self._is_stopped:
                self._poll(peer)

    def stop(self) -> None:
        """Stop polling."""
        self._is_stopped = True
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        for pending in list(self._pending.values()):
            pending.cancel()

    def explain(self, waiting: str) -> str:
        """Add the rule for a first start to a message about waiting, unless a peer has shown that the group exists."""
        return waiting if self._with_store else f"{waiting.rstrip('.')}; {first_start('managers')}"

    # --- Incoming requests --------------------------------------------------------------------------------------------

    def respond(self, request: IntroduceRequest) -> IntroduceResponse:
        """Respond to a peer while this manager is empty. Raises Rejected, or Busy if this manager must exit."""
        here = f"m.{self._me.replica}"
        try:
            if request.member.replica == self._me.replica:
                raise Rejected(f"{here} exists already: two managers have the same --replica")
            request.check(self._me.replica, self._ports, self._settings)
        except Rejected as refusal:
            if request.age_ms > self._age_ms:
                self._fail(f"m.{request.member.replica}, which was started earlier, has different settings: {refusal}")
                raise Busy(f"{here} was started with different settings, and is exiting") from None
            if request.member.replica in self._peers:  # Arbitrary numbers would grow the log's table without bound.
                self._failures.emit(
                    request.member.replica, f"m.{request.member.replica}: refused another manager: {refusal}"
                )
            raise
        return IntroduceResponse(self._me, self._seen())

    @property
    def request(self) -> IntroduceRequest:
        """Return this manager's own Introduce request."""
        return IntroduceRequest(self._me, self._ports, self._age_ms, self._settings)

    @property
    def _age_ms(self) -> int:
        return int((self._clock.seconds() - self._started_at) * 1000)

    # --- Outgoing requests --------------------------------------------------------------------------------------------

    def _poll(self, peer: int) -> None:
        self._timers.pop(peer, None)
        pending: Deferred[None] = self._send(peer, self.request).addCallback(
            lambda response: self._on_response(peer, response)
        )
        self._pending[peer] = pending
        pending.addErrback(lambda failure: self._on_failure(peer, failure))
        pending.addBoth(lambda _: self._schedule_poll(peer))

    def _schedule_poll(self, peer: int) -> None:
        self._pending.pop(peer, None)
        if not self._is_stopped:
            self._timers[peer] = self._clock.callLater(POLL_SECONDS, self._poll, peer)

    def _on_response(self, peer: int, response: IntroduceResponse) -> None:
        if self._is_stopped:
            return
        if response.member.replica != peer:
            raise Rejected(f"m.{response.member.replica} answers at the address of m.{peer}: see the order of --peers")
        if response.first is not None:
            self._decide(response.first)
            return
        self._responses[peer] = response
        self._with_store.discard(peer)
        self._failures.emit(peer, f"m.{peer}: found, and its directory is empty, too")
        self._decide_if_possible()

    def _on_failure(self, peer: int, failure: Failure) -> None:
        if self._is_stopped:
            failure.trap(*_EXPECTED)
        elif failure.check(Rejected):
            self._fail(failure.getErrorMessage())
        elif failure.check(*_EXPECTED):
            if failure.check(NotLeader, Busy, Interrupted):
                self._with_store.add(peer)
            self._failures.emit(peer, self.explain(f"m.{peer}: waiting for it: {failure.getErrorMessage()}"))
        else:
            self.log.failure("the request to m.{peer} failed unexpectedly", failure, peer=peer)

    def _seen(self) -> Configuration:
        return Configuration(frozenset((self._me, *(response.member for response in self._responses.values()))))

    def _decide_if_possible(self) -> None:
        seen = self._seen()
        if self._responses.keys() == self._peers and all(
            response.seen == seen for response in self._responses.values()
        ):
            self._decide(seen)

    def _decide(self, first: Configuration) -> None:
        if not self._is_stopped:
            self.stop()
            self._decided(first)

    def _fail(self, why: str) -> None:
        if not self._is_stopped:
            self.stop()
            self._failed(why)
