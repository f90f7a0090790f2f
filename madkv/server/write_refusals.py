"""Answers the writes that the client's rights, or the group's format level, do not allow."""

from functools import partial
from typing import Any

from madkv.errors import MadKVError
from madkv.server.client_map import NO_KEY
from madkv.server.handlers import Handlers
from madkv.server.permissions import Refusal
from madkv.server.write_request import WriteRequest, WritesEncoder
from madkv.wire.outcomes import ASK_AGAIN
from madkv.wire.writes import Writes


class WriteRefusals(Handlers):
    """One connection's refused writes."""

    def drop(self, request: WriteRequest, refusals: list[Refusal]) -> Writes:
        """Handle a message of which some writes are refused, and return the writes that are still to be proposed.

        Normally none are: the response tells the client to resend the permitted ones. A client that requested no
        response cannot do that, so its permitted writes are proposed now.
        """
        tag, writes, encode, turns = request.tag, request.writes, request.encode, request.turns
        for (_, sequence, _, _), refusal in zip(writes.writes, refusals, strict=True):
            if refusal is not None and sequence in turns:
                self._service.turn_queue.release((self._connection, turns[sequence]))
        if not tag:
            self._note_refusals(refusals)
            passing = [write for write, refusal in zip(writes.writes, refusals, strict=True) if refusal is None]
            return Writes(writes.session, writes.floor, passing)
        self._quota.begin(0, len(refusals))
        outcomes = [ASK_AGAIN if refusal is None else refusal for refusal in refusals]
        self._service.replica.read(NO_KEY, partial(self._send_refusals, tag, encode, outcomes), self._connection)
        return Writes(writes.session, writes.floor, [])

    def _send_refusals(self, tag: bytes, encode: WritesEncoder, outcomes: list[Any], read: object) -> None:
        """Respond with the refusals if this replica is still the leader. A deposed leader may lack a newer table."""
        if (error := self._client_map.lost_leadership(read)) is None:
            self._note_refusals(outcomes)
            self._connection.finish_call(tag, encode(tag, outcomes), 0, len(outcomes))
        else:
            self._connection.finish_call(tag, self._connection.error_response(tag, error), 0, len(outcomes))

    def _note_refusals(self, outcomes: list[Any]) -> None:
        for outcome in outcomes:
            if isinstance(outcome, MadKVError):
                self._connection.note_error(outcome)
