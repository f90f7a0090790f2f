"""A workload for the calls that handle many keys, but not atomically. It is the only writer of its keys.

So it knows each key's value, except where it has given up on a write. That write may take effect at any later time.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from madkv.client.twisted.client import TwistedClient
from madkv.errors import OutcomeUnknown
from tools.sim.cluster_clients import ClientHost, HostedCallLoop

KEYS = tuple(b"u%d" % number for number in range(8))
CUT = KEYS[4]
"""Some stores have a partition that begins here."""

Values = dict[bytes, bytes | None]


class OwnKeys(HostedCallLoop):
    """Writes and reads ranges of `KEYS`."""

    def __init__(self, host: ClientHost, number: int) -> None:
        super().__init__(host, number)
        self._written: Values = dict.fromkeys(KEYS)
        self._unknown: dict[bytes, set[bytes | None]] = {key: set() for key in KEYS}  # values that may yet be written
        self._in_flight: Values = {}

    def _begin_call(self) -> None:
        rng = self._world.rng
        works = self._put_many, self._delete_range, self._pairs, self._keys, self._count, self._key_info
        work = rng.choices(works, (5, 4, 2, 1, 1, 1))[0]
        first, last = sorted(rng.choices(range(len(KEYS)), k=2))
        keys = KEYS[first : last + 1]
        self._wait_for(work.__name__, keys[0], lambda: Deferred.fromCoroutine(work(self._host.client, keys)))

    def _answered(self, result: Any) -> None:
        self._rest()

    def _lost(self) -> None:
        for key, value in self._in_flight.items():
            self._unknown[key].add(value)
        self._rest()

    def _refused(self) -> None:
        self._lost()  # An earlier batch may have been written.

    def _failed(self, why: Failure) -> None:
        assert isinstance(why.value, Exception)
        if not why.check(OutcomeUnknown):
            self._host.errors.append(why.value)
        self._lost()

    def _rest(self, calls: int = 1) -> None:
        self._in_flight = {}
        super()._rest(calls)

    def _possible(self, key: bytes) -> set[bytes | None]:
        return {self._written[key], *self._unknown[key]}

    def _check_count(self, what: str, count: int, keys: Iterable[bytes]) -> None:
        possible = [self._possible(key) for key in keys]
        least, most = sum(None not in each for each in possible), sum(each != {None} for each in possible)
        assert least <= count <= most, f"{what} has returned {count} for {keys}, of which {least} to {most} exist"

    @contextmanager
    def _writing(self, values: Values) -> Iterator[None]:
        self._in_flight = values
        yield
        self._written |= values

    # --- The calls ----------------------------------------------------------------------------------------------------

    async def _put_many(self, client: TwistedClient, keys: tuple[bytes, ...]) -> None:
        self._values += 1
        pairs = dict.fromkeys(keys, b"%d" % self._values)
        with self._writing({**pairs}):
            await client.put_many(pairs)

    async def _delete_range(self, client: TwistedClient, keys: tuple[bytes, ...]) -> None:
        with self._writing(dict.fromkeys(keys)):
            self._check_count("delete_range", await client.delete_range(keys[0], keys[-1]), keys)

    async def _pairs(self, client: TwistedClient, keys: tuple[bytes, ...]) -> None:
        is_reversed = self._world.rng.random() < 0.5
        pairs = await client.pairs(keys[0], keys[-1], reverse=is_reversed).collect()
        found = dict(pairs)
        assert [key for key, _ in pairs] == sorted(found.keys() & keys, reverse=is_reversed), f"pairs has read {pairs}"
        for key in keys:
            assert found.get(key) in self._possible(key), f"pairs has read {found.get(key)!r} for {key!r}"

    async def _keys(self, client: TwistedClient, keys: tuple[bytes, ...]) -> None:
        found = await client.keys(start=keys[0], end=keys[-1]).collect()
        for key in keys:
            self._check_count("keys", found.count(key), [key])

    async def _count(self, client: TwistedClient, keys: tuple[bytes, ...]) -> None:
        self._check_count("count", await client.count(start=keys[0], end=keys[-1]), keys)

    async def _key_info(self, client: TwistedClient, keys: tuple[bytes, ...]) -> None:
        self._check_count("key_info", (await client.key_info(keys[0])).exists, keys[:1])
