"""Explains which writes in a group's log are not executed: duplicates and rejected requests."""

from collections.abc import Iterator

from madkv.errors import MadKVError, StaleCall, UnknownSession, WrongPartition
from madkv.state.operations import Operation, Result, WriteBatch
from tools.sim.trace.describe import error_text

REASONS: dict[type[MadKVError], str] = {
    StaleCall: "a later request acknowledged its response, so this is a delayed duplicate (8)",
    UnknownSession: "its session is closed, so this may be a delayed duplicate (8)",
    WrongPartition: "the group does not own the key",
}


class Executed:
    """Tracks the writes that a group applies."""

    def __init__(self) -> None:
        self._last = 0
        self._calls: dict[tuple[int, int], int] = {}
        """The index that executed each write, by session and sequence number."""
        self._floors: dict[int, int] = {}
        """The floor of each session. No result below it can be reused."""

    def refusals(self, index: int, operation: Operation, result: Result) -> Iterator[str]:
        """Yield the reason for each skipped write in an entry, the first time that a replica applies it."""
        if index <= self._last or not isinstance(operation, WriteBatch) or not isinstance(result, list):
            return
        self._last = index
        calls = [(writes.session, write[1], writes.floor) for writes in operation for write in writes.writes]
        for (session, sequence, floor), outcome in zip(calls, result, strict=True):
            call = session, sequence
            self._floors[session] = max(floor, self._floors.get(session, 0))
            if isinstance(outcome, MadKVError):
                yield f"does not execute entry {index}: {REASONS.get(type(outcome)) or error_text(outcome)}"
            elif session and call in self._calls and sequence >= self._floors[session]:
                first = self._calls[call]
                yield f"does not execute entry {index}: it duplicates entry {first} and reuses its result (8)"
            else:
                self._calls[call] = index
