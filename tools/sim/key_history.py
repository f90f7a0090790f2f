"""Records the values that the replicas give each key, for the checks in `watchers`."""

import math
from collections.abc import Callable
from typing import Any

from madkv.storage.overlay import OverlaidPairs
from tools.sim.expiry import SUFFIX

Moment = tuple[str, int]
"""A partition name and a log index."""


class KeyHistory:
    """The sequence of visible values of each key. All values are unique, except that a new TTL repeats the last one."""

    def __init__(self) -> None:
        self.values: dict[bytes, list[bytes | None]] = {}
        self.moments: dict[bytes, list[Moment]] = {}
        """When each value after the first was written."""

    def of(self, key: bytes) -> list[bytes | None]:
        """Return all values that a key has had, with None where it did not exist."""
        return self.values.setdefault(key, [None])

    def note(self, key: bytes, value: bytes | None, moment: Moment) -> None:
        """Append a value."""
        if self.of(key)[-1] == value and (value is None or key.endswith(SUFFIX)):
            return
        self.of(key).append(value)
        self.moments.setdefault(key, []).append(moment)

    def spans(self, key: bytes, value: bytes | None, after: int) -> list[tuple[float, float]]:
        """Return the index ranges in which a key had this value, latest first, as (written at, overwritten at).

        Ranges that end at or before index `after` are omitted.
        """
        values, indexes = self.of(key), [0, *[index for _, index in self.moments[key]], math.inf]
        found = []
        for at in range(len(values) - 1, -1, -1):
            if indexes[at + 1] <= after:
                break
            if values[at] == value and indexes[at] < indexes[at + 1]:
                found.append((indexes[at], indexes[at + 1]))
        return found


class RecordingPairs:
    """Wraps a replica's pairs. The first replica to apply an entry records its changes."""

    def __init__(self, pairs: OverlaidPairs, key_history: KeyHistory, moment: Callable[[], Moment | None]) -> None:
        """`moment` returns None if another replica has already applied the entry."""
        self._pairs = pairs
        self._key_history = key_history
        self._moment = moment
        self.get, self.exists = pairs.get, pairs.exists

    def put(self, key: bytes, value: bytes) -> None:
        """Set a key and record the change."""
        if moment := self._moment():
            self._key_history.note(key, self._fsm.pairs.split(value)[0], moment)
        self._pairs.put(key, value)

    def delete(self, key: bytes) -> bool:
        """Delete a key and record the change."""
        existed = self._pairs.delete(key)
        if existed and (moment := self._moment()):
            self._key_history.note(key, None, moment)
        return existed

    def record_for(self, fsm: Any) -> None:
        """Serve this state machine. After each of its entries, record expired keys as absent, even if still stored."""
        self._fsm = fsm
        apply = fsm.apply

        def recorded(*entry: Any) -> Any:
            result = apply(*entry)
            if fsm.expiry.has_hidden and (moment := self._moment()):
                for key, _ in self._pairs.pairs():
                    if fsm.expiry.is_hidden(key):
                        self._key_history.note(key, None, moment)
            return result

        fsm.apply = recorded

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pairs, name)
