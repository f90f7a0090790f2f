"""Holds back the writes that meet another transaction's turn, or the locks of a prepared one."""

from collections.abc import Callable
from functools import partial
from itertools import compress

import attrs

from madkv.errors import Locked, MadKVError
from madkv.rpc.server import RPCServerProtocol
from madkv.server.handlers import Caller, Handlers
from madkv.server.slow_calls import Detour
from madkv.server.txn.admission import Clearance, admit
from madkv.server.txn.lock_waits import Blocked
from madkv.server.txn.turns import Deferral
from madkv.server.write_request import NO_TURNS, WriteRequest
from madkv.state.operations import Outcome
from madkv.wire.outcomes import ASK_AGAIN, answer_writes
from madkv.wire.turns import Footprint, condensed
from madkv.wire.writes import COMMIT, PREPARE, Writes, sequence_of


class WriteWaits(Handlers):
    """One connection's waiting writes."""

    def __init__(
        self,
        caller: Caller,
        resume: Callable[[WriteRequest, Detour, float], None],
        respond: Callable[[WriteRequest, list[Outcome]], None],
    ) -> None:
        """`resume` gets the cause and the start of a wait that has ended. `respond` is for writes that give up."""
        super().__init__(caller)
        self._resume = resume
        self._respond = respond

    def admit(self, request: WriteRequest) -> list[Clearance] | None:
        """Reduce a request to the writes that go on together, and return their admissions; None if it is answered."""
        tag, writes, service = request.tag, request.writes, self._service
        admitted = [
            admit(write, self._turn_owner(request, sequence_of(write)), service.turn_queue, service.lock_waits)
            for write in writes.writes
        ]
        if tag and any(each.refusal is not None for each in admitted):  # the client resends the other writes
            self._connection.respond(tag, answer_writes(tag, [each.refusal or ASK_AGAIN for each in admitted]))
            return None
        passes = [not each.waits for each in admitted]
        if tag and any(passes) and not all(passes):
            # Unblocked writes proceed now, and the client resends the blocked ones. A client that requested no
            # response cannot resend them, so its message is never split.
            request.encode = partial(_partial_response, passes)
            admitted = list(compress(admitted, passes))
        if (passing := [each.write for each in admitted]) != writes.writes:
            request.writes = Writes(writes.session, writes.floor, passing)
        return admitted

    def _turn_owner(self, request: WriteRequest, sequence: int) -> tuple[RPCServerProtocol, int]:
        """Return what identifies a write's own turn in the turn queue. A write without a turn has the number 0."""
        return self._connection, request.turns.get(sequence, 0)

    def wait_for_turn(self, request: WriteRequest, blockers: list[Clearance]) -> None:
        """Defer a request until the turn that blocks its first write has ended."""
        footprint = condensed({each: True for blocked in blockers for each in blocked.modified})
        assert blockers[0].turn is not None
        resume = partial(self._resume, request, Detour.TURN, self._seconds())
        blockers[0].turn.deferred.append(Deferral(footprint, request.began, resume))
        # Two transactions must not hold turns while they wait for each other.
        for _, sequence, _, _ in request.writes.writes:
            self._service.turn_queue.release(self._turn_owner(request, sequence), is_used=True)

    def wait_for_locks(self, request: WriteRequest) -> bool:
        """Handle writes that are all blocked by the locks of prepared transactions, and return whether they were.

        Such writes are queued until the locks are released, or rejected if they have already waited too long.
        """
        lock_waits, writes = self._service.lock_waits, request.writes.writes
        if not self._service.replica.leads:
            return False
        holders = [lock_waits.holder_for(write) for write in writes]
        if holders[0] is None or (None in holders and request.tag):
            return False
        claim: Footprint = {}
        for write in writes:
            for keys, is_modified in lock_waits.footprint(write).items():
                claim[keys] = is_modified or claim.get(keys, False)
        resume = partial(self._resume, request, Detour.LOCK, self._seconds())
        if not lock_waits.wait(holders[0], request.began, resume, claim):
            self._respond(request, [Blocked(each or holders[0]) for each in holders])
        return True

    def wait_if_locked(self, request: WriteRequest, result: list[Outcome] | MadKVError) -> bool:
        """Queue writes that lost a race for a lock to a pending PREPARE. If resent, they could lose it every time."""
        is_locked = isinstance(result, list) and all(type(each) is Locked for each in result)
        return is_locked and self.wait_for_locks(attrs.evolve(request, turns=NO_TURNS))

    def use_turns(self, request: WriteRequest) -> None:
        """Note that the proposed writes have used their own turns."""
        for kind, sequence, _, _ in request.writes.writes:
            if sequence in request.turns:
                owner = self._connection, request.turns[sequence]
                if kind in (PREPARE, COMMIT):
                    self._service.turn_queue.use(owner)
                else:
                    self._service.turn_queue.release(owner, is_used=True)

    def is_in_turn(self, turns: dict[int, int], sequence: int) -> bool:
        """Return whether a write has its own turn now."""
        return self._service.turn_queue.is_granted((self._connection, turns.get(sequence)))


def _partial_response(passed: list[bool], tag: bytes, outcomes: list[Outcome]) -> bytes:
    """Encode the response to a Write in which some writes were blocked and must be resent."""
    remaining = iter(outcomes)
    return answer_writes(tag, [next(remaining) if has_passed else ASK_AGAIN for has_passed in passed])
