"""Queues work by its keys, so that work on the same keys shares a transaction instead of conflicting. No I/O.

Work that shares a transaction also times out together, if one of its partitions is down.
"""

from collections.abc import Callable
from typing import Any, Protocol

import attrs
from twisted.internet.defer import Deferred


class Work(Protocol):
    """What the queue needs to know about an entry."""

    @property
    def keys(self) -> frozenset[bytes]: ...

    @property
    def size(self) -> int: ...

    @property
    def is_abandoned(self) -> bool: ...


@attrs.define(eq=False)
class _Group[W: Work]:
    entries: list[W]
    keys: set[bytes]
    size: int


class KeyQueue[W: Work]:
    """Runs entries in groups. Groups that run at the same time have no key in common.

    An entry waits while one of its keys belongs to a running group, or to an earlier entry that waits. Without the
    second rule, an entry with two busy keys could wait for ever. Entries that become free at the same time form one
    group if their keys overlap, directly or through other entries.
    """

    def __init__(self, run: Callable[[list[W]], Deferred[None]], size_max: int) -> None:
        """`run` starts a group. `size_max` bounds the total size of a group that has more than one entry."""
        self._run = run
        self._size_max = size_max
        self._waiting: list[W] = []  # oldest first
        self._waiting_keys: set[bytes] = set()
        self._running_keys: set[bytes] = set()

    def add(self, entry: W) -> None:
        """Run an entry now, or once its keys are free."""
        if not self._hold_back(entry):
            self._running_keys |= entry.keys
            self._start(_Group([entry], set(entry.keys), entry.size))

    def _hold_back(self, entry: W, is_too_large: bool = False) -> bool:
        """Append an entry to the waiting ones if it cannot start. Return whether that is so."""
        is_free = self._running_keys.isdisjoint(entry.keys) and self._waiting_keys.isdisjoint(entry.keys)
        if is_free and not is_too_large:
            return False
        self._waiting.append(entry)
        self._waiting_keys |= entry.keys
        return True

    def _start(self, group: _Group[W]) -> None:
        self._run(group.entries).addBoth(self._release, group.keys)

    def _release(self, result: Any, keys: set[bytes]) -> Any:
        self._running_keys -= keys
        if not self._waiting_keys.isdisjoint(keys):
            group_of = self._take_groups()
            self._running_keys.update(group_of)
            for group in dict.fromkeys(group_of.values()):
                self._start(group)
        return result

    def _take_groups(self) -> dict[bytes, _Group[W]]:
        """Remove the entries that can start from the waiting ones, and return the group for each of their keys."""
        entries = [entry for entry in self._waiting if not entry.is_abandoned]
        self._waiting, self._waiting_keys = [], set()
        group_of: dict[bytes, _Group[W]] = {}
        for entry in entries:
            overlapping = [*dict.fromkeys([group_of[key] for key in entry.keys if key in group_of])]
            size = entry.size + sum([each.size for each in overlapping])
            if self._hold_back(entry, is_too_large=bool(overlapping) and size > self._size_max):
                continue
            group, *others = *overlapping, _Group([entry], set(entry.keys), entry.size)
            for other in others:
                group.entries += other.entries
                group.keys |= other.keys
            group.size = size
            for part in others or [group]:
                group_of.update(dict.fromkeys(part.keys, group))
        return group_of
