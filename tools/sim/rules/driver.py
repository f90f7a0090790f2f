"""Checks how `Replica` answers its callers, and what its state machine restores."""

from collections import Counter
from collections.abc import Callable, Hashable
from copy import copy
from functools import partial
from typing import Any

from madkv.errors import MadKVError, Refused
from madkv.replica.replica import Replica
from madkv.state.state_machine import StateMachine
from madkv.state.watch_history import WatchHistory
from madkv.wire.versions import Event
from madkv.wire.writes import Writes
from tools.sim.rules.referee import Referee
from tools.sim.rules.rule import Rule, RuleViolation

Callback = Callable[[Any], None]


class Requests:
    """Instruments the proposals and reads of one replica, for as long as its process runs."""

    def __init__(self, name: str, replica: Replica[Any], referee: Referee) -> None:
        self._replica = replica
        self._referee = referee
        self._name = name
        self.begun = 0
        """The number of requests so far."""
        self._open: set[int] = set()
        self._copies: Counter[bytes] = Counter()  # of each message of writes, since retries are identical
        replica.propose = partial(self._propose, replica.propose)  # type: ignore[method-assign]
        replica.read = partial(self._read, replica.read)  # type: ignore[method-assign]

    def has_answered(self, count: int) -> bool:
        """Return whether the first `count` requests have all been answered."""
        return min(self._open, default=count + 1) > count

    def _begin(self) -> int:
        self.begun += 1
        self._open.add(self.begun)
        return self.begun

    def _end(self, number: int) -> None:
        if number not in self._open:
            raise RuleViolation(Rule.ONE_ANSWER, f"{self._name} answers a request twice")
        self._open.remove(number)

    def _propose(
        self, propose: Callable[..., None], operation: Any, callback: Callback, *rest: Any, **named: Any
    ) -> None:
        core, number = self._replica.core, self._begin()
        term, last_index = core.led_term, core.log.last_index
        data = bytes(operation.data) if isinstance(operation, Writes) else b""
        self._copies[data] += 1

        def answered(result: Any) -> None:
            self._end(number)
            if isinstance(result, Refused) and data and term is not None and self._copies[data] == 1:
                for entry in self._referee.entries_of(term, last_index):
                    if data in entry.payload:
                        what = f"answers {type(result).__name__} to a write that it has appended as entry {entry.index}"
                        raise RuleViolation(Rule.REFUSED_WRITE, f"{self._name} {what}")
            callback(result)

        propose(operation, answered, *rest, **named)

    def _read(self, read: Callable[..., None], key: bytes, released: Callback, reader: Hashable = None) -> None:
        replica, number = self._replica, self._begin()
        start = self._referee.read_begun(replica.core)

        def answered(pairs: Any) -> None:
            self._end(number)
            if not isinstance(pairs, MadKVError):
                self._referee.read_served(replica.core, start, replica.last_applied)
            released(pairs)

        read(key, answered, reader)

    def check_at_rest(self) -> None:
        """Check that a replica without proposals counts no bytes for them. A leak would make it refuse all writes."""
        counted = self._replica.counted
        if not counted["proposals_waiting"] and (size := counted["proposal_bytes_waiting"]):
            raise RuleViolation(Rule.ONE_ANSWER, f"{self._name} counts {size} bytes of proposals, but has none")


class SavedStates:
    """The states that a group's replicas have flushed, and the changes that they have kept for watchers."""

    def __init__(self) -> None:
        self._states: dict[int, list[Any]] = {}
        self._changes: dict[int, list[Event]] = {}

    def watch(self, name: str, fsm: Any, state: Callable[[], tuple[Any, ...]]) -> None:
        """Instrument a state machine that has just been restored. `state` returns its whole replicated state."""
        take_changes, restore = fsm.take_changes, fsm.restore

        def flushed() -> Any:
            if fsm.last_applied not in self._states:
                self._states[fsm.last_applied] = [copy(part) for part in state()]
            return take_changes()

        def check() -> None:
            index = fsm.last_applied
            for saved, part in zip(self._states.get(index, ()), state(), strict=False):
                if part != saved:
                    what = f"restores {part} as of entry {index}, but this was saved: {saved}"
                    raise RuleViolation(Rule.RESTORED_STATE, f"{name} {what}")
            self.check_history(name, fsm)

        def restored(*arguments: Any) -> None:
            restore(*arguments)
            check()

        def changed(changes: list[Event] | None) -> None:
            if changes is not None:
                self._changes.setdefault(fsm.last_applied, changes)

        fsm.take_changes, fsm.restore = flushed, restored
        if isinstance(fsm, StateMachine):
            fsm.history.added.append(changed)
        check()

    def check_history(self, name: str, fsm: Any) -> None:
        """Check that a watch from the oldest position that a replica accepts would get every change."""
        if not isinstance(fsm, StateMachine):
            return
        horizon, kept = fsm.history.horizon, _all_changes(fsm.history)
        for index, changes in self._changes.items():
            if horizon < index <= fsm.last_applied and kept.get(index) != changes:
                what = f"accepts watches from entry {horizon} on, but lacks the changes of entry {index}"
                raise RuleViolation(Rule.WATCH_HISTORY, f"{name} {what}")


def _all_changes(history: WatchHistory) -> dict[int, list[Event]]:
    found: dict[int, list[Event]] = {}
    position: int | None = history.horizon
    while position is not None:
        entries, position = history.after(position, b"", None, 1 << 20)
        found.update(entries)
    return found
