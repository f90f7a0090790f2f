"""The calls that transactions and locks make to the store, as coroutines. Pure.

**Turns.** After a conflict, the client reads all keys together that the function has read with `get`, at one moment. A
transaction that only reads usually succeeds then. One that writes also takes a turn for the keys in conflict: the
leader holds other writes to them back (`madkv.server.txn.turns`). For CONTENDED_SECONDS, the client's next transactions
take a turn for these keys at once, instead of another conflict.

If a transaction has keys of several groups, it takes a turn for all of them, group by group. All clients do this in the
same order of groups, so no two transactions wait for each other.
"""

from collections import defaultdict
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from madkv.client.coordination.two_phase import ReadWriteSet, execute_two_phase
from madkv.client.core.groups import SingleFlight, ignore_result
from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.turns import Turns
from madkv.errors import Abandoned, TimedOut
from madkv.limits import (
    CONTENDED_MAX,
    CONTENDED_SECONDS,
    LOCK_ATTEMPT_SECONDS,
    LOCK_POLL_SECONDS,
    READ_KEYS_MAX,
    TURN_RANGES_MAX,
)
from madkv.wire import codec
from madkv.wire.boxes import Box, field
from madkv.wire.changes import WatchRange
from madkv.wire.transactions import Verdict
from madkv.wire.turns import Range, key_range
from madkv.wire.writes import GRANT

T = TypeVar("T")

BackgroundJob = Callable[["StoreOps"], Coroutine[Any, Any, object]]


class StoreOps:
    """The calls of one client. They raise the errors of the client's own methods."""

    def __init__(self, client: CallsInFlight, is_for_locks: bool = False) -> None:
        """Use the connections for locks, or the client's ordinary ones."""
        self._client = client
        self._calls = calls = client.for_locks if is_for_locks else client
        self._is_for_locks = is_for_locks
        self.at_close = client.at_close
        self._turns = Turns(calls)
        self.values, self.end_turn = self._turns.values, self._turns.release
        self.notice = calls.notice
        self.contended = calls.contended
        self.cancelled = calls.driver.cancelled
        self.ensure_map = calls.ensure_map
        self.driver = calls.driver
        self.get = calls.get
        self.page = calls.page
        self.pause = calls.pause
        self.now = calls.driver.now
        self.process_mark = calls.driver.process_mark

    @property
    def ordinary(self) -> "StoreOps":
        """The client's ordinary calls."""
        return StoreOps(self._client)

    def group_of(self, key: bytes) -> int:
        """Return the group that owns a key."""
        return self._calls.router.group_of(key)

    def subranges(self, start: bytes, end: bytes) -> list[tuple[int, bytes, bytes | None]]:
        """Divide a range among the groups that own it. See `Router.pieces`."""
        return self._calls.router.subranges(start, None, end)

    async def peek(self, key: bytes) -> bytes | None:
        """Return the value of a key, which may be old if another replica leads already: check it later.

        The leader does not ask the others, which would take about as long as the rest of this call.
        """
        calls = self._calls
        connection = calls.ready_connection(calls.router.group_of(key))
        if connection is not None and calls.is_intact(connection):
            try:
                fields = field(b"key", key) + field(b"unchecked", b"True")
                return codec.take_value(await connection.call(codec.GET, fields))
            except calls.retryable:
                pass
        return await calls.get(key)

    async def write(self, kind: int, key: bytes, value: bytes) -> Any:
        """Make a write. If this coroutine is cancelled, give up the write."""
        # First come the renewals, and then the locks for which a lease exists already.
        turns, turn = self._turns.numbers, 0
        if turns:
            group = self.group_of(key)
            turn = turns.get(group, 0)
            self._turns.release(but=group)  # those for keys that this attempt has not used
        return await self._calls.execute_write(kind, key, value, turn, self._is_for_locks and kind != GRANT)

    async def execute_two_phase(self, rw_sets: dict[int, ReadWriteSet], recovery_seconds: int) -> Verdict:
        """Execute a transaction with keys of several groups. See `madkv.client.coordination.two_phase`."""
        try:
            return await execute_two_phase(self._calls, rw_sets, recovery_seconds, self._turns.numbers)
        finally:
            # Also after a conflict: if the turn in one group is over, the others would only hold back the next client.
            self.end_turn()

    def note_unfinished(self, what: str) -> None:
        """Note what a call has done before it was cancelled."""
        self._calls.partial_effect = self._calls.partial_effect or what

    async def rest(self, seconds: float) -> bool:
        """Wait, and look at the connection from time to time."""
        connection = self._calls.ready_connection(0) if self._calls.router.is_single else None
        while connection is not None and seconds > LOCK_POLL_SECONDS:
            await self.pause(LOCK_POLL_SECONDS)
            seconds -= LOCK_POLL_SECONDS
            if not connection.open:
                return True
        await self.pause(seconds)
        return False

    async def watch(self, start: bytes, before: bytes, position: bytes | None, seconds: int) -> bytes:
        """Wait for a change of a range, on a connection for calls whose answers take long."""
        fields = WatchRange(start, before, position, seconds).request()
        return await self._client.for_watches.read(codec.WATCH, start, fields, _position_in)

    async def within(self, seconds: float, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine for a limited time."""
        driver, on_unreachable = self._calls.driver, self._calls.on_unreachable
        running = SingleFlight(driver, lambda: work)
        is_late = False

        def give_up() -> None:
            nonlocal is_late
            is_late = True
            driver.start(running.cancel(), ignore_result)

        stops = [
            driver.call_later(seconds, lambda: on_unreachable.setdefault(give_up)),
            driver.call_later(max(seconds + 1, LOCK_ATTEMPT_SECONDS), give_up),
        ]
        try:
            result: T = await running.wait()
            return result
        except Abandoned:
            if is_late:
                waited_for = self._calls.last_wait
                raise TimedOut(f"no answer in time from {waited_for}" if waited_for else "no answer in time") from None
            raise
        finally:
            for stop in stops:
                stop()
            on_unreachable.pop(give_up, None)
            await running.cancel()

    def begin(self, work: BackgroundJob) -> Callable[[], object]:
        """Run `work` in the background."""
        return self._calls.driver.start(work(self), ignore_result).cancel

    async def finish(self, works: list[BackgroundJob], seconds_max: float) -> None:
        """Run all of `works` in the background, and wait for them for at most `seconds_max`."""
        driver = self._calls.driver
        is_done = driver.waiter()
        left = len(works)

        def notify(*_: object) -> None:
            nonlocal left
            left -= 1
            if not left:
                driver.succeed(is_done, None)

        stop = driver.call_later(seconds_max, lambda: driver.succeed(is_done, None))
        for work in works:
            driver.start(work(self), notify)
        try:
            await is_done
        finally:
            stop()

    def random(self) -> float:
        """Return a random number."""
        return self._calls.driver.new_client_id()[0] / 255


def _position_in(answer: Box) -> bytes:
    return codec.take_answer_field(answer, b"position")


Prefetched = dict[bytes, tuple[int | None, bytes | None]]
"""Values that were read ahead, each with the number of its call. The values of one call are from the same moment.

The number is None if the leader has not asked the other replicas whether it still leads. Such a value may be old, and
must be checked.
"""


class Turn:
    """The turn of one transaction, through all its attempts."""

    def __init__(self, ops: StoreOps) -> None:
        self._ops = ops
        self._ranges: list[Range] = []

    async def expect(self, first: Range) -> Prefetched:
        """Take a turn if there was a conflict lately about what an attempt reads first."""
        until, ranges = self._ops.contended.get(first, (0.0, []))
        if until <= self._ops.now():
            return {}
        self._ranges = ranges
        prefetched = await self._read([start or b"\0" for start, _ in ranges], ranges)
        if until <= self._ops.now():  # the turn came late, so others want the same keys
            self._remember(ranges)
        return prefetched

    async def after_conflict(self, about: list[Range], keys: list[bytes], needs_turn: bool) -> Prefetched:
        """Read the keys of the last attempt, in a turn for the ranges `about` if it is needed."""
        if not needs_turn:
            return await self._read(keys or [about[0][0]], [])
        self._ranges = [*self._ranges, *[each for each in about if each not in self._ranges]][-TURN_RANGES_MAX:]
        prefetched = await self._read(keys, self._ranges)
        self._remember(about)
        return prefetched

    def _remember(self, ranges: list[Range]) -> None:
        """Let the client's next transactions that begin with one of these ranges take a turn for all of them."""
        contended = self._ops.contended
        if len(contended) >= CONTENDED_MAX:
            contended.clear()
        contended.update(dict.fromkeys(ranges, (self._ops.now() + CONTENDED_SECONDS, ranges)))

    async def _read(self, keys: list[bytes], ranges: list[Range]) -> Prefetched:
        """Read keys, and take a turn for the ranges in their groups."""
        group_of = self._ops.group_of
        by_group: defaultdict[int, tuple[list[bytes], list[Range]]] = defaultdict(lambda: ([], []))
        for each in ranges:
            by_group[group_of(each[0])][1].append(each)
        for key in sorted(keys, key=lambda key: key_range(key) not in ranges):  # only the first call has the turn
            by_group[group_of(key)][0].append(key)
        prefetched: Prefetched = {}
        for _, (own, held) in sorted(by_group.items()):
            own = own or [held[0][0]]
            for at in range(0, len(own), READ_KEYS_MAX):
                values = await self._ops.values(own[at : at + READ_KEYS_MAX], [] if at else held)
                moment = None if held and not at else len(prefetched)
                prefetched.update({key: (moment, value) for key, value in values.items()})
        return prefetched
