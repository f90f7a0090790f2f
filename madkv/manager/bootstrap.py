"""How managers on empty directories find each other, and agree on the first members of their group.

An empty disk may be new, or may have lost its data. A disk that has lost its votes must not vote again. So the group
begins only when all of its managers are empty at the same time. Each manager asks every other one repeatedly. The
answer contains the other's disk id, which is random and survives crashes, and the disks that the other has *seen*. A
manager decides on the first configuration when every other one has seen exactly the same disks as itself.

To have an answer from every other manager is not enough. Suppose that a manager answers a second one, loses its disk,
and then answers a third one: those two would decide on different groups.

A manager learns of a peer's disk only from answers to its own questions, and asks each peer one question at a time. So
a late message cannot bring back a disk that is gone.

A peer that is not empty answers with the first configuration of its group. If that contains this disk, the others have
decided while this manager was away. Otherwise this disk has taken the place of a lost one. The peer accepts it if the
operator has given up the lost one (`madkv replace-disk`), and refuses it if not.

Managers with different settings do not belong together: the one that was started last ends, with a line that says why.
"""

from collections.abc import Callable

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.error import ConnectError, ConnectingCancelledError, ConnectionClosed, DNSLookupError
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from madkv.errors import Busy, InvalidArgument, MadKVError, ProtocolError, Rejected
from madkv.manager.placement import cluster_id
from madkv.raft.configuration import DISK_ID_BYTES, Configuration, Member
from madkv.rpc.log_throttle import TransientFailureLog
from madkv.settings import Settings, check_ports
from madkv.wire import codec
from madkv.wire.boxes import Box

QUERY_TIMEOUT_SECONDS = 0.2
"""The pause between an answer or a failed question and the next question to the same peer."""

_EXPECTED = (
    *(MadKVError, ConnectError, ConnectingCancelledError, ConnectionClosed, DNSLookupError, TimeoutError),
    CancelledError,
)


@attrs.frozen
class IntroduceRequest:
    """The arguments of Introduce: how a manager on an empty directory describes itself."""

    member: Member
    ports: tuple[int, ...]
    """The p2p ports of all managers by their numbers, as its options have them; 0 for its own if it has none."""
    age_ms: int
    """For how long it has been looking for the others."""
    settings: Settings

    def fields(self) -> bytes:
        """Encode the arguments."""
        return codec.fields(**self.member._asdict(), ports=self.ports, age=self.age_ms, settings=self.settings)

    @classmethod
    def read(cls, box: Box) -> "IntroduceRequest":
        """Read the arguments. Raises InvalidArgument."""
        disk = codec.take_bytes(box, b"disk")
        if len(disk) != DISK_ID_BYTES:
            raise InvalidArgument(f"a disk id has {DISK_ID_BYTES} bytes; this one has {len(disk)}")
        try:
            settings = Settings.decode(codec.take_blob(box, b"settings"))
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
        member = Member(codec.take_integer(box, b"replica"), disk)
        return cls(member, codec.take_ports(box, b"ports"), codec.take_integer(box, b"age"), settings)

    def check(self, here: int, ports: tuple[int, ...], settings: Settings, *, may_have_moved: bool = False) -> None:
        """Raise Rejected, with one line, if this manager and manager `here` have options that contradict each other.

        `ports` and `settings` are those of manager `here`. With `may_have_moved`, addresses and ports may differ: the
        nodes of a cluster can get other ones after it was founded.
        """
        name, other = f"m.{self.member.replica}", f"m.{here}"
        if len(self.ports) != len(ports):
            raise Rejected(f"{name} has --peers for {len(self.ports)} managers, {other} for {len(ports)}")
        if not self.member.replica < len(ports):
            raise Rejected(f"{name} is not one of {len(ports)} managers: they count from 0")
        difference = self.settings.difference(settings, may_have_moved=may_have_moved)
        if difference is not None:
            raise Rejected(f"{name} was started with {difference} as on {other}")
        if not may_have_moved:
            check_ports("m", self.member.replica, self.ports, here, ports)


@attrs.frozen
class IntroduceResponse:
    """A manager's answer to Introduce."""

    member: Member
    seen: Configuration
    """The managers on empty directories that it has seen, including itself; without members if it is not empty."""
    first: Configuration | None = None
    """The first configuration of its group; None while it is empty."""

    def fields(self) -> bytes:
        """Encode the answer."""
        cluster = "" if self.first is None else cluster_id(self.first)
        return codec.fields(**self.member._asdict(), seen=self.seen, cluster=cluster, first=self.first)

    @classmethod
    def read(cls, box: Box) -> "IntroduceResponse":
        """Read the answer. Raises ProtocolError."""
        try:
            first = box.get(b"first")
            return cls(
                Member(codec.take_answer_integer(box, b"replica"), codec.take_answer_field(box, b"disk")),
                Configuration.decode(codec.take_answer_field(box, b"seen")),
                None if first is None else Configuration.decode(first),
            )
        except ValueError as error:
            raise ProtocolError(f"a manager's answer is malformed: {error}") from None


@attrs.define(eq=False, slots=False)
class Bootstrap:
    """Looks for the other managers until they have agreed, or until `stop`. An only manager decides at once."""

    log = Logger()

    _clock: IReactorTime
    _me: Member
    _settings: Settings
    _ports: tuple[int, ...]
    """As in Introducing."""
    _ask: Callable[[int, IntroduceRequest], Deferred[IntroduceResponse]]
    """Sends Introduce to a manager, with a time limit."""
    _decided: Callable[[Configuration], None]
    """Is called in the end with the first configuration of the group, unless the next one is called."""
    _failed: Callable[[str], None]
    """Is called with a line that says why this manager cannot be one of the group."""
    _is_over: bool = attrs.field(init=False, default=False)
    _heard: dict[int, IntroduceResponse] = attrs.field(init=False, factory=dict)
    _asked: dict[int, Deferred[None]] = attrs.field(init=False, factory=dict)
    _timers: dict[int, IDelayedCall] = attrs.field(init=False, factory=dict)

    def __attrs_post_init__(self) -> None:
        self._peers = frozenset(range(len(self._ports))) - {self._me.replica}
        self._began = self._clock.seconds()
        self._trouble = TransientFailureLog(self._clock, self.log)

    def start(self) -> None:
        """Begin to ask the others."""
        self._decide_if_possible()
        for peer in sorted(self._peers):
            if not self._is_over:
                self._ask_peer(peer)

    def stop(self) -> None:
        """Ask no more questions."""
        self._is_over = True
        for timer in self._timers.values():
            timer.cancel()
        self._timers.clear()
        for asked in list(self._asked.values()):
            asked.cancel()

    # --- Questions from others ----------------------------------------------------------------------------------------

    def answer(self, claim: IntroduceRequest) -> IntroduceResponse:
        """Answer another manager while this one is empty. Raises Rejected, or Busy if this one has to end."""
        here = f"m.{self._me.replica}"
        try:
            if claim.member.replica == self._me.replica:
                raise Rejected(f"{here} exists already: two managers have the same --replica")
            claim.check(self._me.replica, self._ports, self._settings)
        except Rejected as refusal:
            if claim.age_ms > self._age_ms:
                self._fail(f"m.{claim.member.replica}, which was started earlier, has other settings: {refusal}")
                raise Busy(f"{here} was started with other settings, and ends") from None
            if claim.member.replica in self._peers:  # Any other number would need an entry of its own.
                self._trouble.emit(
                    claim.member.replica, f"m.{claim.member.replica}: refused another manager: {refusal}"
                )
            raise
        return IntroduceResponse(self._me, self._seen())

    @property
    def claim(self) -> IntroduceRequest:
        """Return this manager's own arguments of Introduce."""
        return IntroduceRequest(self._me, self._ports, self._age_ms, self._settings)

    @property
    def _age_ms(self) -> int:
        return int((self._clock.seconds() - self._began) * 1000)

    # --- Questions to others ------------------------------------------------------------------------------------------

    def _ask_peer(self, peer: int) -> None:
        self._timers.pop(peer, None)
        asked: Deferred[None] = self._ask(peer, self.claim).addCallback(lambda answer: self._answered(peer, answer))
        self._asked[peer] = asked
        asked.addErrback(lambda failure: self._not_answered(peer, failure))
        asked.addBoth(lambda _: self._ask_again(peer))

    def _ask_again(self, peer: int) -> None:
        self._asked.pop(peer, None)
        if not self._is_over:
            self._timers[peer] = self._clock.callLater(QUERY_TIMEOUT_SECONDS, self._ask_peer, peer)

    def _answered(self, peer: int, answer: IntroduceResponse) -> None:
        if self._is_over:
            return
        if answer.member.replica != peer:
            raise Rejected(f"m.{answer.member.replica} answers at the address of m.{peer}: see the order of --peers")
        if answer.first is not None:
            self._decide(answer.first)
            return
        self._heard[peer] = answer
        self._trouble.emit(peer, f"m.{peer}: found, and its directory is empty, too")
        self._decide_if_possible()

    def _not_answered(self, peer: int, failure: Failure) -> None:
        if self._is_over:
            failure.trap(*_EXPECTED)
        elif failure.check(Rejected):
            self._fail(failure.getErrorMessage())
        elif failure.check(*_EXPECTED):
            self._trouble.emit(peer, f"m.{peer}: waiting for it: {failure.getErrorMessage()}")
        else:
            self.log.failure("asking m.{peer} failed unexpectedly", failure, peer=peer)

    def _seen(self) -> Configuration:
        return Configuration(frozenset((self._me, *(answer.member for answer in self._heard.values()))))

    def _decide_if_possible(self) -> None:
        seen = self._seen()
        if self._heard.keys() == self._peers and all(answer.seen == seen for answer in self._heard.values()):
            self._decide(seen)

    def _decide(self, first: Configuration) -> None:
        if not self._is_over:
            self.stop()
            self._decided(first)

    def _fail(self, why: str) -> None:
        if not self._is_over:
            self.stop()
            self._failed(why)
