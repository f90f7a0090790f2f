"""The callers that wait for a leader's answer, with their writes: some still gather, others are in the log.

Writes gather until everything before them is committed. Then they share an entry, even if they come from different
clients. But an entry must not take long to apply, since replicas do nothing else meanwhile. So a message whose writes
may take too long is divided. At format level 1 each write has its own entry.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import Deferred

from madkv.errors import MadKVError
from madkv.limits import ENTRY_BYTES_MAX, ENTRY_LONG_WRITES_MAX, ENTRY_READS_MAX, ENTRY_WRITES_MAX
from madkv.state.operations import Operation, Outcome, Result, Settle, WriteBatch
from madkv.wire.writes import ADD, DELETE, PUT, PUT_FOR, SWAP, Writes

_WEIGHTS = dict.fromkeys((PUT, SWAP, DELETE, ADD, PUT_FOR), 1)
_LONG_WEIGHTS = dict.fromkeys((PUT, DELETE, PUT_FOR), ENTRY_WRITES_MAX // ENTRY_LONG_WRITES_MAX)
_READ_WEIGHT = ENTRY_WRITES_MAX // ENTRY_READS_MAX
"""How much of an entry a write takes up, by its kind: usually, and in a store with long values. _READ_WEIGHT is for all
other kinds."""
Answered = Callable[[Any], None]
"""Called with the result of an operation (for Writes: a list of outcomes), or with the error that prevented it."""


async def result_of(call: Callable[..., None], *arguments: Any) -> Any:
    """Call `propose` or `read` of a replica. Return what it tells its callback, or raise that if it is an error."""
    answered: Deferred[Any] = Deferred()
    call(*arguments, answered.callback)
    answer = await answered
    if isinstance(answer, MadKVError):
        raise answer
    return answer


@attrs.define(eq=False)
class Proposal:
    """An entry that is not applied yet. Each message in a WriteBatch has its own caller."""

    index: int
    size_bytes: int
    time_ms: int
    operation: Operation
    callers: list[Answered]


class Proposals:
    """The proposals of one leadership, in the order in which they arrived."""

    def __init__(self, tell: Callable[[Answered, Any], None]) -> None:
        """`tell` calls a caller back."""
        self._tell = tell
        self.gathered: list[tuple[Writes | Settle, Answered]] = []
        """Writes, and ends of transactions, that are not in an entry yet."""
        self.entries: deque[Proposal] = deque()
        """Proposals that are in the log, in log order."""
        self.waiting_bytes = 0
        """The size of both."""

    def __len__(self) -> int:
        """Return the number of callers that wait."""
        return len(self.gathered) + sum(len(each.callers) for each in self.entries)

    def gather(self, writes: Writes | Settle, answered: Answered) -> None:
        """Keep writes until `take_batches` is called."""
        self.gathered.append((writes, answered))
        self.waiting_bytes += len(writes.data)

    def answer_retries(self, recorded: Callable[[Writes], list[Outcome] | None]) -> None:
        """Answer gathered writes that have been executed since they arrived: these are retries.

        `recorded` returns the outcomes of such writes, and None for others.
        """
        gathered, self.gathered = self.gathered, []
        known = []
        for writes, answered in gathered:
            outcomes = None if isinstance(writes, Settle) else recorded(writes)
            if outcomes is None:
                self.gathered.append((writes, answered))
            else:
                self.waiting_bytes -= len(writes.data)
                known.append((answered, outcomes))
        for answered, outcomes in known:
            self._tell(answered, outcomes)

    def take_batches(self, level: int, has_long_values: bool) -> list[tuple[WriteBatch | Settle, list[Answered]]]:
        """Divide all gathered writes into batches, each for one entry at this format level.

        `has_long_values` is that of the store.
        """
        gathered, self.gathered = deque(self.gathered), []
        self.waiting_bytes -= sum([len(writes.data) for writes, _ in gathered])
        batches: list[tuple[WriteBatch | Settle, list[Answered]]] = []
        messages: list[Writes] = []
        callers: list[Answered] = []
        size_bytes = weight = 0
        weight_max = 1 if level == 1 else ENTRY_WRITES_MAX
        weight_of = (_LONG_WEIGHTS if has_long_values else _WEIGHTS).get
        while gathered:
            writes, answered = gathered.popleft()
            if isinstance(writes, Settle):
                if messages:
                    batches.append((WriteBatch(messages), callers))
                    messages, callers, size_bytes, weight = [], [], 0, 0
                batches.append((writes, [answered]))
                continue
            message_bytes, message_weight = len(writes.data), 0
            for write in writes.writes:
                message_weight += weight_of(write[0], _READ_WEIGHT)
            if message_weight > weight_max and len(writes.writes) > 1:
                count = len(writes.writes) * weight_max // message_weight
                gathered.extendleft(reversed(_divided(writes, answered, max(count, 1))))
                continue
            if messages and (size_bytes + message_bytes > ENTRY_BYTES_MAX or weight + message_weight > weight_max):
                batches.append((WriteBatch(messages), callers))
                messages, callers, size_bytes, weight = [], [], 0, 0
            messages.append(writes)
            callers.append(answered)
            size_bytes += message_bytes
            weight += message_weight
        if messages:
            batches.append((WriteBatch(messages), callers))
        return batches

    def answer(self, proposal: Proposal, result: Result) -> None:
        """Give each caller its part of the result, after the entry was applied."""
        self.waiting_bytes -= proposal.size_bytes
        if not isinstance(proposal.operation, WriteBatch):
            self._tell(proposal.callers[0], result)
            return
        assert isinstance(result, list)
        at = 0
        for writes, answered in zip(proposal.operation, proposal.callers, strict=True):
            end = at + len(writes.writes)
            self._tell(answered, result[at:end])
            at = end

    def end(self, not_logged: MadKVError, unknown: MadKVError) -> None:
        """Answer all callers because the leadership has ended.

        `not_logged` is for writes that were never in the log, `unknown` for those whose fate is not known.
        """
        gathered, self.gathered = self.gathered, []
        entries, self.entries = self.entries, deque()
        self.waiting_bytes = 0
        for proposal in entries:
            for answered in proposal.callers:
                self._tell(answered, unknown)
        for _, answered in gathered:
            self._tell(answered, not_logged)


def _divided(message: Writes, answered: Answered, count: int) -> list[tuple[Writes, Answered]]:
    """Divide a message into parts of so many writes."""
    writes, together = message.writes, _Together(answered, len(message.writes))
    parts = [writes[at : at + count] for at in range(0, len(writes), count)]
    return [(Writes(message.session, message.floor, part), together) for part in parts]


class _Together:
    """Collects the outcomes for a caller whose writes are in several entries."""

    __slots__ = ("_answered", "_left", "_outcomes")

    def __init__(self, answered: Answered, writes: int) -> None:
        self._answered = answered
        self._left = writes
        self._outcomes: list[Outcome] = []

    def __call__(self, result: list[Outcome] | MadKVError) -> None:
        """Add the outcomes of some writes. The caller gets an error only once, for all its writes."""
        if isinstance(result, MadKVError):
            left, self._left = self._left, 0
            if left:
                self._answered(result)
            return
        self._left -= len(result)
        self._outcomes += result
        if not self._left:
            self._answered(self._outcomes)
