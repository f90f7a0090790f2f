"""The part of a client's connection that enforces its rights. Connections without TLS skip all of it."""

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from madkv.errors import Busy, InvalidArgument, MadKVError, NotLeader, WrongPartition
from madkv.histogram import Histogram
from madkv.limits import CLIENT_ID_BYTES
from madkv.rights import UNLIMITED, Rights
from madkv.rpc.protocol import BATCH_RESPONSES
from madkv.rpc.server import Handler, RPCServerProtocol
from madkv.server.checks import denial, refusals
from madkv.server.context import ServerContext
from madkv.server.stale_map import StaleMapDetector
from madkv.state.operations import OpenSession, Outcome
from madkv.state.owners import checked_owner, owner_of
from madkv.wire.boxes import Box
from madkv.wire.features import RIGHTS_LEVEL
from madkv.wire.outcomes import ASK_AGAIN
from madkv.wire.two_phase import FORGET, QUERY_STATUS, Step
from madkv.wire.writes import Writes

WritesEncoder = Callable[[bytes, list[Outcome]], bytes]
"""A function that encodes the response to writes, given their tag and outcomes."""
NO_WRITES = Writes(0, 0, [])


class CheckingProtocol(RPCServerProtocol):
    """The base of WritingProtocol and ServerProtocol: checks of rights, and the responses that both send."""

    _service: ServerContext

    def __init__(self, service: ServerContext, clock: IReactorTime) -> None:
        super().__init__(service, clock)
        self._seconds = clock.seconds
        self._map = StaleMapDetector()

    def _latest_rights(self) -> Rights:
        """Return the client's rights under the group's latest table. Call this only while a request is dispatched.

        Raises NotLeader, or Throttled if the request is dispatched again once the table is known.
        """
        if self.identity is None:
            return UNLIMITED
        service = self._service
        if service.barrier.is_open():
            return self.rights()
        if not service.replica.leads:
            raise self._refusal(service.replica.not_leader())
        raise service.barrier.hold(self)

    def _start_checked(self, handler: Handler, times: Histogram | None, tag: bytes, box: Box) -> None:
        """Start a handler that consults `rights` before it first waits."""
        self._latest_rights()
        self._start(handler, times, tag, box)

    async def _confirm_leadership(self) -> None:
        """Raise unless this replica is still the leader. A deposed one may lack a newer table or session."""
        confirmed: Deferred[Any] = Deferred()
        self._service.replica.read(b"", confirmed.callback, self)
        if (error := self._lost_leadership(await confirmed)) is not None:
            raise error

    def _lost_leadership(self, read: object) -> MadKVError | None:
        """Return the error of a read that only confirms the leadership, and whose key the group need not own."""
        return self._refusal(read) if isinstance(read, MadKVError) and not isinstance(read, WrongPartition) else None

    # --- Owners -------------------------------------------------------------------------------------------------------

    def _owned_session(self, client_id: bytes) -> OpenSession:
        """Return the operation that opens a session of this client. Another program's client id yields another one."""
        if self.identity is None or self._service.machine.level < RIGHTS_LEVEL:
            return OpenSession(client_id)
        owner = owner_of(self.rights())
        return OpenSession(blake2b(client_id + owner, digest_size=CLIENT_ID_BYTES).digest(), owner)

    def _may_close(self, session: int) -> bool:
        if self.identity is None or (rights := self.rights()).is_unlimited:
            return True
        return not rights.refusal and self._service.machine.owner_of_session(session) == owner_of(rights)

    def _settling_owner(self, steps: list[Step], box: Box) -> bytes:
        """Return `Settle.owner` for a request's steps. Raises Denied, and as `_latest_rights` does."""
        if not steps:
            return b""
        rights = self._latest_rights()
        if not rights.is_unlimited:
            if rights.refusal or any(action in (QUERY_STATUS, FORGET) for action, _ in steps):
                raise denial(rights, "recover transactions, which needs the right to write all keys")
            return owner_of(rights)
        if self.identity is None or self._service.machine.level < RIGHTS_LEVEL:
            return b""
        try:
            return checked_owner(box.get(b"owner", b""))  # a participant's leader acts for a limited program
        except ValueError as error:
            raise InvalidArgument(str(error)) from None

    # --- Writes -------------------------------------------------------------------------------------------------------

    def _permitted(self, tag: bytes, writes: Writes, encode: WritesEncoder, turns: dict[int, int]) -> Writes:
        """Return the writes to propose, or NO_WRITES after refusing some. The client then resends the others.

        Raises as `_latest_rights` does.
        """
        rights, service = self._latest_rights(), self._service
        if rights.is_unlimited or (found := refusals(writes, rights, service.machine)) is None:
            return writes
        for (_, sequence, _, _), refusal in zip(writes.writes, found, strict=True):
            if refusal is not None and sequence in turns:
                service.turn_queue.release((self, turns[sequence]))
        if not tag:  # the client cannot resend
            self._note_refusals(found)
            passing = [write for write, refusal in zip(writes.writes, found, strict=True) if refusal is None]
            return Writes(writes.session, writes.floor, passing) if passing else NO_WRITES
        self._quota.begin(0, len(found))
        outcomes = [ASK_AGAIN if refusal is None else refusal for refusal in found]
        service.replica.read(b"", partial(self._refuse_writes, tag, encode, outcomes), self)
        return NO_WRITES

    def _refuse_writes(self, tag: bytes, encode: WritesEncoder, outcomes: list[Any], read: object) -> None:
        """Respond with the refusals, if this replica has confirmed that it is still the leader."""
        if (error := self._lost_leadership(read)) is None:
            self._note_refusals(outcomes)
            self._finish_call(tag, encode(tag, outcomes), 0, len(outcomes))
        else:
            self._finish_call(tag, self._error_response(tag, error), 0, len(outcomes))

    def _note_refusals(self, outcomes: list[Any]) -> None:
        for outcome in outcomes:
            if isinstance(outcome, MadKVError):
                self._note_error(outcome)

    def _recheck(self, writes: Writes) -> Busy | None:
        """Return an error if writes that have waited can no longer be proposed. Their retry is checked as usual."""
        service = self._service
        if self.identity is None or not service.replica.leads:  # a follower proposes nothing
            return None
        if service.barrier.is_open():
            rights = self.rights()
            if rights.is_unlimited or refusals(writes, rights, service.machine) is None:
                return None
        return Busy("the rights table has changed while the write waited: retry it")

    # --- Responses ----------------------------------------------------------------------------------------------------

    def _refusal(self, refusal: MadKVError) -> MadKVError:
        """Return the error to respond with when the replica has rejected a request."""
        if isinstance(refusal, NotLeader) and (ownership := self._service.ownership) is not None:
            return self._map.answer(refusal, self._seconds(), ownership().epoch, self._service.since_leader_contact)
        return refusal

    def _finish_call(self, tag: bytes, answer: bytes, size_bytes: int, calls: int) -> None:
        """Respond to requests that `_quota` has counted. If the client has many others outstanding, batch the
        response.
        """
        if tag:
            if self._quota.count - calls < BATCH_RESPONSES - 1:
                self.send(answer)
            else:
                self.send_batched(answer)
        self._quota.end(size_bytes, calls)
