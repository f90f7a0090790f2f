"""Serves linearizable reads once ReadIndex (madkv/raft/read_index.py) has released them."""

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable
from typing import Any

import attrs
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from madkv.errors import MadKVError, NotLeader
from madkv.raft.core import ReleasedRead
from madkv.replica.damage import Damage
from madkv.replica.interfaces import FSM
from madkv.storage.records import Damaged


class RoundRobin[T](OrderedDict[Hashable, deque[T]]):
    """A fair queue: an owner with a thousand items delays the others by only one item at a time.

    Maps each owner to its items in FIFO order. The first key is the owner that is served next.
    """

    def add(self, owner: Hashable, item: T) -> None:
        """Append an item to its owner's queue."""
        self.setdefault(owner, deque()).append(item)

    def take(self) -> T:
        """Remove and return the next item of the next owner. The queue must not be empty."""
        owner, items = self.popitem(last=False)
        item = items.popleft()
        if items:
            self[owner] = items  # to the back of the rotation
        return item

    def take_all(self) -> list[T]:
        """Remove and return all items, in no particular order."""
        items = [item for each in self.values() for item in each]
        self.clear()
        return items


@attrs.define(eq=False)
class Read:
    """A pending read. Reads compare by identity, since a caller may read the same key twice."""

    key: bytes
    released: Callable[[Any], None]
    reader: Hashable


class Reads:
    """Released reads. Each waits until its read index is applied, and readers are then served round-robin."""

    log = Logger()

    def __init__(self, fsm: FSM, damage: Damage, clock: IReactorTime, slice_seconds: float) -> None:
        """`slice_seconds` is the time budget of `answer_some`."""
        self._fsm = fsm
        self._damage = damage
        self._clock = clock
        self._slice_seconds = slice_seconds
        self.released: deque[ReleasedRead] = deque()
        """Reads that wait for their read index to be applied, in index order."""
        self.due: RoundRobin[Read] = RoundRobin()
        """Reads that can be served now."""
        self._served: set[Hashable] = set()  # the readers that have had their turn in the first round
        self._round_reads = 0  # how many reads were waiting when that round began

    def answer_some(self) -> bool:
        """Serve the reads that are due. Return whether the time budget ran out.

        One connection may have requested a thousand large scans, and other requests must not wait for all of them.
        """
        applied, released, due = self._fsm.last_applied, self.released, self.due
        deadline = self._clock.seconds() + self._slice_seconds
        is_first_round = not due or bool(self._served)
        served = self._served
        while released and released[0].index <= applied:
            read = released.popleft().request
            assert isinstance(read, Read)
            if not is_first_round or read.reader in served:
                due.add(read.reader, read)
                continue
            if not served:
                self._round_reads = len(released) + 1
            served.add(read.reader)  # Most readers have a single read, which then needs no queue.
            if len(served) == self._round_reads and not due:
                served.clear()  # On a busy server, the same readers are already waiting again.
            self.answer(read.key, read.released)
            if self._clock.seconds() >= deadline:
                return True
        served.clear()
        while due:
            read = due.take()
            self.answer(read.key, read.released)
            if self._clock.seconds() >= deadline:
                return True
        return False

    def answer(self, key: bytes, released: Callable[[Any], None]) -> None:
        """Call `released` with the current pairs, or with an error if this group does not own `key`.

        Damage is checked only now, because it may have been found while the read was waiting.
        """
        refusal: MadKVError | None = self._fsm.misplaced(key)
        if self._damage.may_be_stale and self._damage.refuses_calls:
            refusal = NotLeader("this replica's data is damaged, so another must take over; no leader is known")
        try:
            released(self._fsm.visible if refusal is None else refusal)
        except Damaged:
            raise  # Fatal for this replica. Its clients fail over to another one.
        except Exception:
            self.log.failure("unexpected error in the callback of a read")

    def take_all(self) -> list[Read]:
        """Remove and return all pending reads."""
        reads: list[Any] = [each.request for each in self.released]
        self.released.clear()
        self._served.clear()
        return reads + self.due.take_all()
