"""Watches: calls of clients that wait for a change, and their answers.

If nothing has changed after the position of a watch, the watch waits. Otherwise the server answers by a linearizable
read. So only the leader answers, and only after it has applied everything that was committed when the read began. That
includes the entry of the position, even if the position came from another replica.

A watch waits only at a leader that has applied the entry of its position. If nothing changes in time, the answer needs
no read: it contains the position of the last applied entry, and applied entries are committed. A leader that is cut off
from its group steps down, which ends all waits.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable
from hashlib import blake2b
from typing import Any, TypeVar

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.errors import Busy
from madkv.limits import CALLS_PER_CONNECTION_MAX, SCAN_PAGE_BYTES, WATCHES_MAX
from madkv.ranges import Ownership
from madkv.replica.replica import Replica
from madkv.rpc.protocol import SLICE_SECONDS
from madkv.server.txn.lock_waits import check_free
from madkv.server.txn.turns import NO_END
from madkv.state.state_machine import StateMachine
from madkv.wire import codec
from madkv.wire.boxes import blob, field
from madkv.wire.changes import Change, WatchRange, encode_changes
from madkv.wire.turns import Range

Name = TypeVar("Name")

MARK_BYTES = 8
INDEX_BYTES = 8
MOMENTS = 16
"""Watches that begin together time out at this number of different moments, the first after 3/4 of the time."""
BLOCK_RANGES_MAX = 64
"""Ranges that are looked at together."""


class Waiting:
    """A watch that waits for a change."""

    __slots__ = ("asked", "owner", "range", "ready", "timer")

    def __init__(self, asked: WatchRange, owner: object, ready: Callable[[bool], None], timer: IDelayedCall) -> None:
        self.asked = asked
        self.owner = owner
        self.ready = ready
        self.timer = timer
        self.range = asked.start, NO_END if asked.before is None else asked.before


class Waits:
    """The waiting watches, indexed so that those of a changed key are found quickly.

    Their ranges are in blocks, in order. Each block knows where the last of its ranges ends. So only two kinds of
    blocks are looked at: those that have a watch of the key, which then no longer waits, and the last one that begins
    before the key.
    """

    def __init__(self) -> None:
        # Parallel lists: from which range on a block has all ranges up to the next block, where they end, the ranges.
        self._firsts: list[Range] = [(b"", b"")]
        self._ends: list[bytes] = [b""]
        self._blocks: list[dict[Range, dict[Waiting, None]]] = [{}]
        self.by_owner: dict[object, dict[Waiting, None]] = {}
        self.count = 0

    def add(self, waiting: Waiting) -> None:
        """Add a watch."""
        at = bisect_right(self._firsts, waiting.range) - 1
        block = self._blocks[at]
        block.setdefault(waiting.range, {})[waiting] = None
        self._ends[at] = max(self._ends[at], waiting.range[1])
        if len(block) > BLOCK_RANGES_MAX:
            later = sorted(block)[BLOCK_RANGES_MAX // 2 :]
            self._firsts.insert(at + 1, later[0])
            self._blocks.insert(at + 1, {each: block.pop(each) for each in later})
            self._ends[at : at + 1] = _end_of(block), _end_of(later)
        self.by_owner.setdefault(waiting.owner, {})[waiting] = None
        self.count += 1

    def remove(self, waiting: Waiting) -> None:
        """Remove a watch that no longer waits, and cancel its timer."""
        if waiting.timer.active():
            waiting.timer.cancel()
        self.count -= 1
        _take_out(self.by_owner, waiting.owner, waiting)
        at = bisect_right(self._firsts, waiting.range) - 1
        _take_out(self._blocks[at], waiting.range, waiting)
        if at and len(self._blocks[at - 1]) + len(self._blocks[at]) <= BLOCK_RANGES_MAX // 2:
            self._blocks[at - 1] |= self._blocks.pop(at)
            self._ends[at - 1] = max(self._ends[at - 1], self._ends.pop(at))
            del self._firsts[at]

    def of(self, key: bytes) -> list[Waiting]:
        """Return the watches whose range includes this key."""
        found: list[Waiting] = []
        ends = self._ends[: bisect_right(self._firsts, (key, NO_END))]
        for at in [at for at, end in enumerate(ends) if end > key]:
            block = self._blocks[at]
            theirs = [waiting for (start, end), same in block.items() if start <= key < end for waiting in same]
            if theirs:
                found += theirs
            else:
                self._ends[at] = _end_of(block)  # the range that ended there may be gone
        return found

    def all(self) -> list[Waiting]:
        """Return all waiting watches."""
        return [waiting for block in self._blocks for same in block.values() for waiting in same]


def _end_of(ranges: Iterable[Range]) -> bytes:
    return max([end for _, end in ranges], default=b"")


def _take_out(files: dict[Name, dict[Waiting, None]], name: Name, waiting: Waiting) -> None:
    del files[name][waiting]
    if not files[name]:
        del files[name]


class Watches:
    """All watches of one server."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._replica: Replica | None = None
        self._machine: StateMachine | None = None
        self._names = b""
        self._marked: Ownership | None = None  # the ownership that `_mark` stands for
        self._mark = b""
        self._waits = Waits()
        self._begun = 0
        self._ready: deque[Waiting] = deque()  # to answer in the reactor's next rounds
        self._is_due = False  # whether `_answer_ready` will be called

    def attach(self, replica: Replica, *names: bytes) -> None:
        """Watch the pairs of this replica. `names` identify the log of its group."""
        machine = replica.state_machine
        assert isinstance(machine, StateMachine)
        self._replica, self._machine = replica, machine
        self._names = b"\0".join(names)
        machine.history.added = self._note

    @property
    def waiting(self) -> int:
        """Return how many watches wait for a change."""
        return self._waits.count

    @property
    def counted(self) -> dict[str, int]:
        """Return the counts for Status."""
        return {"watches": self.waiting, "changes": 0 if self._machine is None else self._machine.history.count}

    # --- Waiting ----------------------------------------------------------------------------------------------------

    def wait(self, asked: WatchRange, owner: object, ready: Callable[[bool], None]) -> None:
        """Call `ready` when it is time to answer the watch: now, after a change, or after a time limit.

        The argument of `ready` says whether nothing has changed. The position in `asked` advances past changes outside
        the range. Raises Busy if too many watches wait.
        """
        if not asked.seconds or not self._is_up_to_date(asked):
            ready(False)
            return
        waits = self._waits
        if waits.count >= WATCHES_MAX or len(waits.by_owner.get(owner, ())) >= CALLS_PER_CONNECTION_MAX:
            raise Busy("too many watches are waiting for a change")
        self._begun += 1
        seconds = asked.seconds * (1 - self._begun % MOMENTS / MOMENTS / 4)
        waiting = Waiting(asked, owner, ready, self._clock.callLater(seconds, lambda: self._time_is_over(waiting)))
        waits.add(waiting)

    def _is_up_to_date(self, asked: WatchRange) -> bool:
        """Return whether this replica leads and knows of no change after the position. If so, advance the position."""
        replica, machine = self._replica, self._machine
        if replica is None or machine is None or not replica.leads:
            return False
        index = self._index_of(asked.after)
        if index is None or not machine.history.horizon <= index <= machine.last_applied:
            return False
        found, looked_at = machine.history.after(index, asked.start, asked.before, 1)
        if found or looked_at is not None:
            return False
        asked.after = self._position(machine.last_applied)
        return True

    def _note(self, changed: list[Change] | None) -> None:
        """End the waits for keys that the last applied entry has changed. None stands for all keys."""
        waits = self._waits
        if not waits.count:
            return
        assert self._machine is not None
        if changed is None:
            self.wake_all()
            return
        for key, _ in changed:
            for waiting in waits.of(key):
                waiting.asked.after = self._position(self._machine.last_applied - 1)
                self._end(waiting)

    def _time_is_over(self, waiting: Waiting) -> None:
        assert self._machine is not None
        waiting.asked.after = self._position(self._machine.last_applied)
        self._waits.remove(waiting)
        waiting.ready(True)

    def _end(self, waiting: Waiting) -> None:
        self._waits.remove(waiting)
        self._ready.append(waiting)
        self._answer_soon()

    def _answer_soon(self) -> None:
        if self._ready and not self._is_due:
            self._is_due = True
            self._clock.callLater(0, self._answer_ready)

    def _answer_ready(self) -> None:
        """Answer some watches. Thousands may wait for one key, and answering all at once would delay other calls."""
        self._is_due = False
        ends = self._clock.seconds() + SLICE_SECONDS
        while self._ready and self._clock.seconds() < ends:
            self._ready.popleft().ready(False)
        self._answer_soon()

    def wake_all(self) -> None:
        """Answer all waiting watches. Call this when another replica may have become the leader."""
        for waiting in self._waits.all():
            self._end(waiting)

    def close_all_of(self, owner: object) -> None:
        """Forget the watches of a connection that is closed."""
        for waiting in list(self._waits.by_owner.get(owner, ())):
            self._waits.remove(waiting)

    # --- Answers ----------------------------------------------------------------------------------------------------

    def first_key(self, asked: WatchRange) -> bytes:
        """Return the first key of the range that this group owns; if it owns none, the start of the range."""
        start, before = asked.start, asked.before
        for owned in () if self._machine is None else self._machine.ownership.ranges:
            if (owned.end is None or start < owned.end) and (before is None or owned.start < before):
                return max(start, owned.start)
        return start

    def answer_unchanged(self, asked: WatchRange, tag: bytes) -> bytes:
        """Encode the answer to a watch in whose range nothing has changed."""
        assert asked.after is not None
        return codec.answer(tag, blob(b"changes", b"") + field(b"position", asked.after))

    def answer(self, asked: WatchRange, tag: bytes, pairs: Any) -> bytes:
        """Encode the answer to a watch, at a moment when reading its `first_key` is linearizable."""
        machine = self._machine
        assert machine is not None
        index, changes = self._index_of(asked.after), machine.history
        if index is None or not changes.horizon <= index <= machine.last_applied:
            fields = blob(b"changes", b"") + field(b"position", self._position(machine.last_applied))
            return codec.answer(tag, fields + field(b"fresh", b"True"))
        if machine.prepared.transactions and not asked.seconds:
            # A scan asks whether its pairs are those of one moment. A part may have committed already.
            check_free(machine.prepared, (asked.start, asked.before))
        entries, looked_at = changes.after(index, asked.start, asked.before, SCAN_PAGE_BYTES)
        position = self._position(machine.last_applied if looked_at is None else looked_at)
        fields = blob(b"changes", encode_changes(entries)) + field(b"position", position)
        return codec.answer(tag, fields if looked_at is None else fields + field(b"more", b"True"))

    @property
    def position(self) -> bytes:
        """Return the position after the last applied entry."""
        assert self._machine is not None
        return self._position(self._machine.last_applied)

    def _position(self, index: int) -> bytes:
        """Return a position after an entry.

        Its mark names the log, and the ranges that the group owns: if these change, clients start again.
        """
        assert self._machine is not None
        owned = self._machine.ownership
        if owned is not self._marked:
            names = b"%b\0%b" % (self._names, repr(owned.ranges).encode())
            self._marked, self._mark = owned, blake2b(names, digest_size=MARK_BYTES).digest()
        return self._mark + index.to_bytes(INDEX_BYTES)

    def _index_of(self, position: bytes | None) -> int | None:
        """Return the log index in a position; None if the position belongs to another log."""
        if position is None or len(position) != MARK_BYTES + INDEX_BYTES:
            return None
        index = int.from_bytes(position[MARK_BYTES:])
        return index if position == self._position(index) else None
