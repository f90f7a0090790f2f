"""Watches of a simulated cluster. They compare what the production client reports with what replicas have applied."""

import math
from collections.abc import Callable, Mapping
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from madkv.client.api import TwistedClient
from madkv.client.coordination.live_copy import AsyncLiveCopy
from madkv.client.coordination.watches import Change
from madkv.storage.overlay import OverlaidPairs
from tools.sim.world import World

Latest = dict[bytes, int]
"""The number of the last reported change of each key."""


Moment = tuple[str, int]
"""The name of a partition, and the index of a log entry."""


class KeyHistory:
    """The values of each key, in order. All values are different."""

    def __init__(self) -> None:
        self.values: dict[bytes, list[bytes | None]] = {}
        self.moments: dict[bytes, list[Moment]] = {}
        """When each key got its values, except the first one."""

    def of(self, key: bytes) -> list[bytes | None]:
        """Return all values that a key has had; None stands for times when it did not exist."""
        return self.values.setdefault(key, [None])

    def note(self, key: bytes, value: bytes | None, moment: Moment) -> None:
        """Add a value."""
        self.of(key).append(value)
        self.moments.setdefault(key, []).append(moment)

    def spans(self, key: bytes, value: bytes | None, after: int) -> list[tuple[float, float]]:
        """Return when a key had this value, latest first: the entry that set it, and the one that replaced it.

        Leave out what was replaced up to the entry `after`.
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
    """The pairs of one replica. The first replica that applies an entry notes its changes."""

    def __init__(self, pairs: OverlaidPairs, key_history: KeyHistory, moment: Callable[[], Moment | None]) -> None:
        """`moment` returns None if another replica has applied the entry before."""
        self._pairs = pairs
        self._key_history = key_history
        self._moment = moment
        self.get, self.exists = pairs.get, pairs.exists

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of a key, and note the change."""
        if moment := self._moment():
            self._key_history.note(key, value, moment)
        self._pairs.put(key, value)

    def delete(self, key: bytes) -> bool:
        """Delete a key, and note the change."""
        existed = self._pairs.delete(key)
        if existed and (moment := self._moment()):
            self._key_history.note(key, None, moment)
        return existed

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pairs, name)


class Watcher:
    """Watches all keys, with one client process after another."""

    def __init__(self, key_history: KeyHistory, errors: list[Exception]) -> None:
        self._key_history = key_history
        self._errors = errors
        self._client: TwistedClient | None = None
        self._latest: Latest = {}
        self._told: set[bytes] = set()  # since the last start
        self.pairs: dict[bytes, bytes] = {}
        """A copy of the store, built from the reported changes."""
        self.starts = 0
        self.changes = 0

    def begin(self, client: TwistedClient) -> None:
        """Watch with this client, unless it watches already. The client before it was killed."""
        if client is self._client:
            return  # it was started in place of one that was killed before the first start was due
        self._client = client
        self._latest = {}
        Deferred.fromCoroutine(self._follow(client)).addErrback(self._failed, client)

    async def _follow(self, client: TwistedClient) -> None:
        async for changes in client.watch().together():
            if client is not self._client:
                return
            for change in changes:
                self._take(change)
            self._check_moments()

    def _failed(self, why: Failure, client: TwistedClient) -> None:
        if client is self._client and isinstance(why.value, Exception):
            self._errors.append(why.value)

    def _take(self, change: Change) -> None:
        """Check a change: after a start, each key's changes must be reported once and in order, with no gaps."""
        key = change.key
        if key is None:
            self.starts += 1
            self._told.clear()
            self.pairs.clear()
            return
        known, latest = self._key_history.of(key), self._latest.get(key, 0)
        if key in self._told:
            at = latest + 1
            assert known[at : at + 1] == [change.value], f"{key!r} was told {change.value!r} after {known[latest]!r}"
        else:
            assert change.value is not None, f"{key!r} was told to be deleted, and not to be there"
            at = known.index(change.value)
            assert at >= latest, f"{key!r} went back from {known[latest]!r} to {change.value!r}"
        self.changes += 1
        self._latest[key] = at
        self._told.add(key)
        if change.value is None:
            del self.pairs[key]
        else:
            self.pairs[key] = change.value

    def _check_moments(self) -> None:
        """Check that there was a moment in each partition when all reported values were there."""
        begins: dict[str, int] = {}
        ends: dict[str, int] = {}
        for key in self._told:
            at, moments = self._latest[key], self._key_history.moments[key]
            partition, begin = moments[at - 1]
            begins[partition] = max(begin, begins.get(partition, 0))
            if at < len(moments):
                ends[partition] = min(moments[at][1], ends.get(partition, moments[at][1]))
        for partition, end in ends.items():
            assert begins[partition] < end, f"a copy of {partition} has values of {begins[partition]} and before {end}"


class Reader:
    """Looks at a live copy of all keys at random moments, with one client process after another."""

    def __init__(self, world: World, key_history: KeyHistory, errors: list[Exception]) -> None:
        self._world = world
        self._key_history = key_history
        self._errors = errors
        self._client: TwistedClient | None = None
        self._copy: AsyncLiveCopy | None = None
        self._since: dict[str, float] = {}  # by partition: the first entry after which it could have these pairs
        self.looks = 0

    def begin(self, client: TwistedClient) -> None:
        """Make a copy with this client, unless it has one already. The client before it was killed."""
        if client is self._client:
            return
        self._client, self._since = client, {}
        copy = self._copy = client.live_copy()
        Deferred.fromCoroutine(copy.start()).addCallbacks(self._look, self._failed, errbackArgs=(copy,))

    @property
    def pairs(self) -> Mapping[bytes, bytes]:
        """What the copy shows; nothing while it reads the existing pairs."""
        return {} if self._copy is None or self._copy._pairs is None else self._copy.pairs

    def _failed(self, why: Failure, copy: AsyncLiveCopy) -> None:
        if copy is self._copy and isinstance(why.value, Exception):
            self._errors.append(why.value)

    def _look(self, copy: AsyncLiveCopy) -> None:
        """Check that each partition had these pairs at one moment, and not before those of the last look."""
        if copy is not self._copy:
            return
        pairs = copy.pairs
        possible: dict[str, list[tuple[float, float]]] = {}
        for key, moments in self._key_history.moments.items():
            partition = moments[0][0]
            since = self._since.get(partition, 0)
            spans = self._key_history.spans(key, pairs.get(key), int(since))
            possible[partition] = [
                (max(one[0], other[0]), min(one[1], other[1]))
                for one in possible.get(partition, [(since, math.inf)])
                for other in spans
                if max(one[0], other[0]) < min(one[1], other[1])
            ]
            assert possible[partition], f"{partition} never had the pairs of a live copy; {key!r} is {pairs.get(key)!r}"
        self._since = {partition: min(spans)[0] for partition, spans in possible.items()}
        self.looks += 1
        self._world.later(self._world.rng.uniform(0, 2), self._look, copy)
