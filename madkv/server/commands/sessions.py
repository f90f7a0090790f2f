"""The commands that open and close sessions, and resolve cross-partition transactions. Each is one log entry."""

from functools import partial
from typing import Any

from twisted.internet.defer import Deferred

from madkv.errors import Busy, InvalidArgument, MadKVError
from madkv.histogram import Histogram
from madkv.limits import CLIENT_ID_BYTES, SESSIONS_PER_CONNECTION_MAX
from madkv.replica.proposals import result_of
from madkv.rpc.needs import Responder
from madkv.rpc.server import Handler
from madkv.server.client_map import NO_KEY
from madkv.server.handlers import Caller, Handlers
from madkv.server.permissions import NO_SESSION
from madkv.state.operations import CloseSession, OpenSession, Settle
from madkv.wire import codec
from madkv.wire.boxes import Box, field
from madkv.wire.codec import take_blob, take_bytes, take_integer
from madkv.wire.two_phase import FORGET, QUERY_STATUS, Step, take_steps


class SessionCommands(Handlers):
    """One connection's OpenSession, CloseSession and Settle."""

    def __init__(self, caller: Caller) -> None:
        super().__init__(caller)
        self._client_ids: set[bytes] = set()  # clients that have opened sessions on this connection

    def responders(self) -> dict[bytes, Responder]:
        """Return the responder for each command."""
        times = self._service.times
        return {
            codec.OPEN_SESSION: partial(self._start_with_latest_table, self._open_session, times["open_session"]),
            codec.CLOSE_SESSION: partial(self._start_with_latest_table, self._close_session, times["close_session"]),
            codec.SETTLE: self._settle,
        }

    def _start_with_latest_table(self, handler: Handler, times: Histogram, tag: bytes, box: Box) -> None:
        """Start a handler once the latest rights table is known.

        The handler must consult the authoriser before its first `await`, because the table may be out of date after
        that.
        """
        self._authoriser.latest_rights()
        self._connection.start(handler, times, tag, box)

    async def _open_session(self, box: Box) -> bytes:
        client_id = take_bytes(box, b"client_id")
        if len(client_id) != CLIENT_ID_BYTES:
            raise InvalidArgument(f"a client id has {CLIENT_ID_BYTES} bytes; this one has {len(client_id)}")
        # A client that repeats this request, for example after its session has expired, counts only once.
        if client_id not in self._client_ids:
            if len(self._client_ids) >= SESSIONS_PER_CONNECTION_MAX:
                raise Busy(f"a connection opens sessions for at most {SESSIONS_PER_CONNECTION_MAX} clients")
            self._client_ids.add(client_id)
        operation = self._authoriser.session_to_open(client_id)
        return codec.integer(b"session", NO_SESSION if operation is None else await self._executed(operation))

    async def _close_session(self, box: Box) -> bytes:
        session = take_integer(box, b"session")
        if self._authoriser.may_close(session):
            await self._executed(CloseSession(session))
            return b""
        # The request is ignored. But a deposed leader may not know the session, so confirm the leadership first.
        confirmed: Deferred[Any] = Deferred()
        self._service.replica.read(NO_KEY, confirmed.callback, self._connection)
        if (error := self._client_map.lost_leadership(await confirmed)) is not None:
            raise error
        return b""

    def _settle(self, tag: bytes, box: Box) -> None:
        """Resolve cross-partition transactions, or report their status."""
        steps, service = take_steps(take_blob(box, b"steps")), self._service
        owner = self._authoriser.settling_owner(steps, box.get(b"owner", b""))
        if tag or not service.lock_waits.resolver.add(steps, owner, service.replica.propose):
            self._connection.start(partial(self._settle_now, steps, owner), service.times["settle"], tag, box)

    async def _settle_now(self, steps: list[Step], owner: bytes, _: Box) -> bytes:
        """Return the result of each step."""
        service = self._service
        for action, transaction in steps:
            if action in (QUERY_STATUS, FORGET) and (partition := transaction.partition) != service.partition:
                raise InvalidArgument(f"partition {partition} coordinates this transaction, not {service.partition}")
        answers = [await self._executed(Settle(batch, owner)) for batch in service.lock_waits.prepared.divided(steps)]
        return field(b"answers", b"".join(answers))

    async def _executed(self, operation: OpenSession | CloseSession | Settle) -> Any:
        """Return the outcome of an operation, or raise the error to respond with."""
        try:
            return await result_of(self._service.replica.propose, operation)
        except MadKVError as refusal:
            raise self._client_map.error_for(refusal) from None
