"""Which entries of a group's log are not executed, and why: copies of earlier calls, and calls that are refused."""

from collections.abc import Iterator

from madkv.errors import MadKVError, StaleCall, UnknownSession, WrongPartition
from madkv.state.operations import Operation, Result, WriteBatch
from tools.trace.describe import error_text

REASONS: dict[type[MadKVError], str] = {
    StaleCall: "its client has said with a later call that it has the answer, so this is a late copy (8)",
    UnknownSession: "its session is closed, so this may be a late copy (8)",
    WrongPartition: "the group does not own the key",
}


class Executed:
    """Follows the entries that a group applies."""

    def __init__(self) -> None:
        self._last = 0
        self._calls: dict[tuple[int, int], int] = {}
        """The entry that has executed a call, by session and number."""

    def refusals(self, index: int, operation: Operation, result: Result) -> Iterator[str]:
        """Yield why the writes of an entry were not executed, when the first replica has applied it."""
        if index <= self._last or not isinstance(operation, WriteBatch) or not isinstance(result, list):
            return
        self._last = index
        calls = [(writes.session, write[1]) for writes in operation for write in writes.writes]
        for call, outcome in zip(calls, result, strict=True):
            if isinstance(outcome, MadKVError):
                yield f"does not execute entry {index}: {REASONS.get(type(outcome)) or error_text(outcome)}"
            elif call[0] and call in self._calls:
                yield f"does not execute entry {index}: it repeats entry {self._calls[call]}, and gets its answer (8)"
            else:
                self._calls[call] = index
