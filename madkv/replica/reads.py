"""Reads of one replica, from their release by Raft to their answers."""

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from typing import Any, TypeVar

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from madkv.raft.core import ReleasedRead
from madkv.replica.interfaces import FSM, AppliedPairs
from madkv.storage.records import Damaged

T = TypeVar("T")


class RoundRobin(OrderedDict[Hashable, deque[T]]):
    """Round-robin queue: an owner with a thousand items delays the others by one item at a time.

    It has the items by their owners, beginning with the owner that is next. The items of an owner stay in order.
    """

    def add(self, owner: Hashable, item: T) -> None:
        """Add an item after the others of its owner."""
        self.setdefault(owner, deque()).append(item)

    def take(self) -> T:
        """Remove and return the next item of the next owner. The queue must not be empty."""
        owner, items = self.popitem(last=False)
        item = items.popleft()
        if items:
            self[owner] = items  # behind all others
        return item

    def take_all(self) -> list[T]:
        """Remove and return all items, in no particular order."""
        items = [item for each in self.values() for item in each]
        self.clear()
        return items


@attrs.define(eq=False)
class Read:
    """A read that waits for its moment. Two reads are never equal, even if one caller asks twice for the same key."""

    key: bytes
    released: Callable[[Any], None]
    reader: Hashable


class Reads:
    """Released reads. Each waits until everything up to its index is applied. Then readers are served round-robin."""

    log = Logger()

    def __init__(self, machine: FSM, pairs: AppliedPairs, clock: IReactorTime, slice_seconds: float) -> None:
        """`slice_seconds` is how long `answer_some` may take."""
        self._machine = machine
        self._pairs = pairs
        self._clock = clock
        self._slice_seconds = slice_seconds
        self.released: deque[ReleasedRead] = deque()
        """Reads that may have to wait until entries are applied, by index."""
        self.due: RoundRobin[Read] = RoundRobin()
        """Reads that can be answered now."""

    def answer_some(self) -> bool:
        """Answer reads that are due. Return whether the time for them has run out.

        A connection may have asked for a thousand scans of thousands of pairs. Other calls must not wait for all of
        them.
        """
        applied, released, due = self._machine.last_applied, self.released, self.due
        while released and released[0].index <= applied:
            read = released.popleft().request
            assert isinstance(read, Read)
            due.add(read.reader, read)
        ends = self._clock.seconds() + self._slice_seconds
        while due:
            read = due.take()
            self.answer(read.key, read.released)
            if self._clock.seconds() >= ends:
                return True
        return False

    def answer(self, key: bytes, released: Callable[[Any], None]) -> None:
        """Call `released` with the current pairs, or with the reason why this replica does not read `key`."""
        refusal = self._machine.misplaced(key)
        try:
            released(self._pairs if refusal is None else refusal)
        except Damaged:
            raise  # The replica cannot continue. Its clients read from another one.
        except Exception:
            self.log.failure("unexpected error in the callback of a read")

    def take_all(self) -> list[Read]:
        """Remove and return all reads that wait."""
        reads: list[Any] = [each.request for each in self.released]
        self.released.clear()
        return reads + self.due.take_all()
