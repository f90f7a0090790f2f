"""The writes of a server's clients: from a call to the replica, and from its outcomes to the answer."""

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from madkv.arguments import check_key, check_value
from madkv.errors import Busy, InvalidArgument, MadKVError, NotLeader, WrongPartition
from madkv.limits import CLIENT_ID_BYTES, SESSIONS_PER_CONNECTION_MAX
from madkv.replica.proposals import result_of
from madkv.rpc.protocol import BATCH_RESPONSES
from madkv.rpc.server import RPCServerProtocol
from madkv.server.stale_map import StaleMapDetector
from madkv.server.txn.lock_waits import Blocked
from madkv.server.txn.turns import Turn
from madkv.state.operations import CloseSession, OpenSession, Outcome, Settle
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field
from madkv.wire.codec import take_blob, take_bytes, take_integer, take_session
from madkv.wire.outcomes import ASK_AGAIN, answer_writes, encode_outcomes
from madkv.wire.transactions import Verdict, encode_expiring, encode_verdict
from madkv.wire.two_phase import FORGET, QUERY_STATUS, Step, take_steps
from madkv.wire.validation import check_values
from madkv.wire.writes import (
    ADD,
    COMMIT,
    DELETE,
    KINDS,
    PREPARE,
    PUT,
    PUT_FOR,
    SWAP,
    TRANSACT,
    Write,
    Writes,
    level_of,
    single,
    take_turns,
    take_writes,
)

if TYPE_CHECKING:
    from madkv.server.service import ServerFactory

WritesAnswer = Callable[[bytes, list[Outcome]], bytes]
"""Encodes the answer to writes, given their tag and outcomes."""
NO_TURNS: dict[int, int] = {}
TWO_PHASE_LEVEL = 4
NEWER_KINDS = {
    **dict.fromkeys(range(TRANSACT, PREPARE), "a transaction, lease or range delete"),
    **dict.fromkeys((PREPARE, COMMIT), "a transaction across partitions"),
    ADD: "a counter",
    PUT_FOR: "a key that expires",
}
"""The kinds of writes that need a format level above 1, in messages."""


class WritingProtocol(RPCServerProtocol):
    """One client's connection, as far as it makes writes and opens sessions. ServerProtocol adds the other calls."""

    _service: "ServerFactory"

    def __init__(self, service: "ServerFactory", clock: IReactorTime) -> None:
        super().__init__(service, clock)
        self._seconds = clock.seconds
        self._client_ids: set[bytes] = set()  # clients that have opened sessions on this connection
        self._map = StaleMapDetector()
        self._epoch = service.epoch  # of the map that this client is likely to have
        self._responders |= {
            codec.WRITE: self._write_together,
            codec.SWAP: partial(self._write_single, SWAP),
            codec.PUT: partial(self._write_single, PUT),
            codec.DELETE: partial(self._write_single, DELETE),
            codec.ADD: partial(self._write_single, ADD),
            codec.PUT_FOR: partial(self._write_single, PUT_FOR),
            codec.OPEN_SESSION: partial(self._start, self._open_session, service.times["open_session"]),
            codec.CLOSE_SESSION: partial(self._start, self._close_session, service.times["close_session"]),
            codec.SETTLE: self._settle,
        }

    # --- Sessions ---------------------------------------------------------------------------------------------------

    async def _open_session(self, box: Box) -> bytes:
        client_id = take_bytes(box, b"client_id")
        if len(client_id) != CLIENT_ID_BYTES:
            raise InvalidArgument(f"a client id has {CLIENT_ID_BYTES} bytes; this one has {len(client_id)}")
        # A client that repeats this call, because its session has expired for example, counts once.
        if client_id not in self._client_ids:
            if len(self._client_ids) >= SESSIONS_PER_CONNECTION_MAX:
                raise Busy(f"a connection opens sessions for at most {SESSIONS_PER_CONNECTION_MAX} clients")
            self._client_ids.add(client_id)
        return codec.integer(b"session", await self._executed(OpenSession(client_id)))

    async def _close_session(self, box: Box) -> bytes:
        await self._executed(CloseSession(take_integer(box, b"session")))
        return b""

    def _settle(self, tag: bytes, box: Box) -> None:
        """End parts of transactions across partitions."""
        steps, service = take_steps(take_blob(box, b"steps")), self._service
        if tag or not service.lock_waits.resolver.add(steps, service.replica.propose):
            self._start(partial(self._settle_now, steps), service.times["settle"], tag, box)

    async def _settle_now(self, steps: list[Step], _: Box) -> bytes:
        """Return the answer to each step. A call without steps asks whether the group can have such transactions."""
        service = self._service
        if service.level is not None:
            await service.level.require(TWO_PHASE_LEVEL, NEWER_KINDS[COMMIT])
        for action, transaction in steps:
            if action in (QUERY_STATUS, FORGET) and (partition := transaction.partition) != service.partition:
                raise InvalidArgument(f"partition {partition} decides this transaction, not {service.partition}")
        answers = [await self._executed(Settle(some)) for some in service.lock_waits.prepared.divided(steps)]
        return field(b"answers", b"".join(answers))

    async def _executed(self, operation: OpenSession | CloseSession | Settle) -> Any:
        """Return the outcome of an operation, or raise the error to answer with."""
        try:
            return await result_of(self._service.replica.propose, operation)
        except MadKVError as refusal:
            raise self._refusal(refusal) from None

    # --- New maps ---------------------------------------------------------------------------------------------------

    def announce_new_map(self) -> None:
        """Raise WrongPartition once, so that the client asks for the new map while this server still answers.

        A client that knows only one machine could not find the others when that one has failed.
        """
        service = self._service
        if self._epoch and not service.may_announce_map():
            return
        known, self._epoch = self._epoch, service.epoch
        if known:
            raise WrongPartition("nodes have moved or joined: ask a manager for the partition map", service.epoch)

    # --- Writes -----------------------------------------------------------------------------------------------------

    def _write_together(self, tag: bytes, box: Box) -> None:
        writes = take_writes(take_blob(box, b"writes"))
        if self._needs_higher_level(writes):
            self._start(partial(self._write_older_kinds, writes), None, tag, box)
            return
        turns = take_turns(box[b"turns"]) if b"turns" in box else {}
        self._propose_writes(tag, writes, answer_writes, turns)

    def _needs_higher_level(self, writes: Writes) -> bool:
        """Check writes, and return whether the group's format level may be too low for some of them."""
        newest = max(writes.writes)[0]
        if newest <= DELETE:
            return False
        check_values(writes)
        level, needed = self._service.level, level_of(newest)
        # The newest kinds may wait here until this replica leads, so it is not enough to ask whether it leads now.
        return level is not None and (level.is_missing(needed) or level.level < needed == TWO_PHASE_LEVEL)

    async def _refuse(self, kind: int, _: Box) -> bytes:
        """Answer a single write that needs a higher format level."""
        level = self._service.level
        assert level is not None, "there is none on a server that allows all kinds"
        await level.require(level_of(kind), NEWER_KINDS[kind])
        raise Busy("the group has got a higher format level at this moment: make the call again")

    async def _write_older_kinds(self, writes: Writes, _: Box) -> bytes:
        """Execute the writes that the group's format level allows, and refuse the others.

        They may come from different callers of one client, which sends their writes in one message. So the first ones
        do not wait until it is certain that the group has no higher level, nor until its members say why.
        """
        level = self._service.level
        assert level is not None, "there is none on a server that allows all kinds"
        known = level.level
        older = [write for write in writes.writes if level_of(write[0]) <= known]
        newer = [write for write in writes.writes if level_of(write[0]) > known]
        executed = self._execute(writes, older)
        refused: list[Any]
        try:
            newest = max(newer)[0]
            needed, what = level_of(newest), NEWER_KINDS[newest]
            await (level.require(needed, what, 0) if older else level.require(needed, what))
            refused = await self._execute(writes, newer)
        except MadKVError as refusal:
            refused = [refusal] * len(newer)
        outcomes = iter(await executed), iter(refused)
        return blob(b"outcomes", encode_outcomes([next(outcomes[level_of(each[0]) > known]) for each in writes.writes]))

    def _execute(self, message: Writes, writes: list[Write]) -> Deferred[list[Any]]:
        """Execute some writes of a message. Return an outcome or an error for each."""
        answered: Deferred[Any] = Deferred()
        if writes:
            self._service.replica.propose(Writes(message.session, message.floor, writes), answered.callback)
        else:
            answered.callback([])
        return answered.addCallback(lambda got: [got] * len(writes) if isinstance(got, MadKVError) else got)

    def _write_single(self, kind: int, tag: bytes, box: Box) -> None:
        """Execute a write that arrived in a separate message, as from scripts and older clients."""
        key = take_bytes(box, b"key")
        check_key(key)
        value = b""
        life_ms = 1000 * take_integer(box, b"seconds") if b"seconds" in box else 0
        if kind == ADD:
            value = b"%b %d" % (take_bytes(box, b"number"), life_ms)
        elif kind != DELETE:
            value = take_blob(box, b"value")
            check_value(value)
            if kind == PUT_FOR:
                value = encode_expiring(value, life_ms)
        writes = single(kind, key, value, *take_session(box))
        if self._needs_higher_level(writes):
            self._start(partial(self._refuse, kind), None, tag, box)
            return
        self._propose_writes(tag, writes, _one_answered)

    def _propose_writes(
        self, tag: bytes, writes: Writes, answer_of: WritesAnswer, turns: dict[int, int] = NO_TURNS
    ) -> None:
        """Execute writes. Those to keys in the turn of a transaction wait for its end.

        `turns` has the turns in which these writes themselves are made, by their sequence numbers.
        """
        if self._epoch != self._service.epoch:
            self.announce_new_map()
        turn_queue, locked, turn = self._service.turn_queue, self._service.lock_waits, None
        if turn_queue.turns or locked.prepared.transactions:
            over = [
                turn_queue.turn_over(write, (self, turns.get(write[1], 0))) or locked.holder_for(write)
                for write in writes.writes
            ]
            refused = [
                write[2] if write[0] == PREPARE and (over[at] or locked.needs(write)) else None
                for at, write in enumerate(writes.writes)
            ]
            if any(refused) and tag:
                # Parts do not wait, since others may wait for theirs elsewhere. This answer is not recorded: the client
                # ends the transaction. It sends the other writes again.
                outcomes = [encode_verdict(Verdict(conflict=key)) if key else ASK_AGAIN for key in refused]
                self._respond(tag, answer_writes(tag, outcomes))
                return
            turn = next((each for each in over if isinstance(each, Turn)), None)
            if None in over and any(over) and tag:
                # The others do not wait. The client sends those that do again, unless it wants no answer.
                turn = None
                answer_of = partial(_some_answered, [each is None for each in over])
                passing = [write for write, each in zip(writes.writes, over, strict=True) if each is None]
                writes = Writes(writes.session, writes.floor, passing)
        self._quota.begin(len(writes.data), len(writes.writes))
        if turn is None:
            self._propose_now(tag, writes, answer_of, self._seconds(), turns)
        else:
            turn.held.append(partial(self._propose_now, tag, writes, answer_of, self._seconds(), turns))

    def _propose_now(
        self, tag: bytes, writes: Writes, answer_of: WritesAnswer, began: float, turns: dict[int, int]
    ) -> None:
        turn_queue, locked = self._service.turn_queue, self._service.lock_waits
        if locked.prepared.transactions and self._service.replica.leads:
            holders = [locked.holder_for(write) for write in writes.writes]
            if holders[0] is not None and (None not in holders or not tag):
                again = partial(self._propose_now, tag, writes, answer_of, began, turns)
                if not locked.wait(holders[0], began, again):
                    self._written(tag, writes, answer_of, began, [Blocked(each or holders[0]) for each in holders])
                return
        if locked.resolver.waiting:
            locked.resolver.propose()
        if turn_queue.turns:
            turn_queue.passed(writes, self, turns)
        try:
            self._service.replica.propose(writes, partial(self._written, tag, writes, answer_of, began))
        except Exception as error:
            turn_queue.applied(writes)
            self._quota.end(len(writes.data), len(writes.writes))
            self._respond(tag, self._error_response(tag, error))
        for kind, sequence, _, _ in writes.writes if turns else ():
            if sequence in turns:
                owner = self, turns[sequence]
                if kind in (PREPARE, COMMIT):
                    turn_queue.use(owner)
                else:
                    turn_queue.end(owner, is_used=True)

    def _written(
        self, tag: bytes, writes: Writes, answer_of: WritesAnswer, began: float, result: list[Outcome] | MadKVError
    ) -> None:
        """Answer writes that were applied or refused."""
        if self._service.turn_queue.in_flight:
            self._service.turn_queue.applied(writes)
        if isinstance(result, MadKVError):
            answer = self._error_response(tag, self._refusal(result))
        else:
            self._count(writes, result, self._seconds() - began)
            answer = answer_of(tag, result)
        self._end_call(tag, answer, len(writes.data), len(writes.writes))

    def _count(self, writes: Writes, outcomes: list[Outcome], seconds: float) -> None:
        """Add writes to the counts that Status returns."""
        made: defaultdict[int, int] = defaultdict(int)
        for write, outcome in zip(writes.writes, outcomes, strict=True):
            if isinstance(outcome, MadKVError):
                self._service.errors[type(outcome).__name__] += 1
            else:
                made[write[0]] += 1
        for kind, count in made.items():
            self._service.times[KINDS[kind]].add(seconds, count)

    # --- Answers ----------------------------------------------------------------------------------------------------

    def _refusal(self, refusal: MadKVError) -> MadKVError:
        """Return the error to answer with when the replica has refused a call."""
        if isinstance(refusal, NotLeader) and (ownership := self._service.ownership) is not None:
            return self._map.answer(refusal, self._seconds(), ownership().epoch, self._service.since_leader_contact)
        return refusal

    def _end_call(self, tag: bytes, answer: bytes, size_bytes: int, calls: int) -> None:
        """Send the answer to calls that `_quota` has counted. If the client waits for many others, send it with those
        that are ready soon."""
        if tag:
            if self._quota.count - calls < BATCH_RESPONSES - 1:
                self.send(answer)
            else:
                self.send_batched(answer)
        self._quota.end(size_bytes, calls)


def _some_answered(passed: list[bool], tag: bytes, outcomes: list[Outcome]) -> bytes:
    """Return the answer to a Write some of whose writes have to be sent again, because they would have to wait."""
    each = iter(outcomes)
    return answer_writes(tag, [next(each) if has else ASK_AGAIN for has in passed])


def _one_answered(tag: bytes, outcomes: list[Outcome]) -> bytes:
    """Return the answer to Put, Swap or Delete."""
    (outcome,) = outcomes
    if isinstance(outcome, MadKVError):
        return codec.answer_error(tag, outcome)
    if isinstance(outcome, bool):
        return codec.answer_found(tag, outcome)
    assert outcome is None or isinstance(outcome, bytes)
    return codec.answer_value(tag, outcome)
