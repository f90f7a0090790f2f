"""Aims every kind of read at the steps of a split or a two-phase commit, and checks the results.

The other workloads make one random call at a time, so a given kind of read rarely meets a given step. A probe makes
all kinds at once. Its keys are written together, by transactions that count up a generation. So each result shows
which generations it can stem from, and it must never happen that

* a read is stale: it returns an older generation than one that was acknowledged or read before it began;
* an atomic read is torn: no single generation explains all of its keys.
"""

from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from madkv.client.twisted.client import DeferredTransaction, TwistedClient
from madkv.errors import OutcomeUnknown, OutOfSpace
from madkv.model.ranges import KeyRange, key_after
from tools.sim.backups import ALL_KEYS, back_up
from tools.sim.cluster_clients import ClientHost
from tools.sim.steps import COMMIT_STEPS, SPLIT_STEPS, DelayingReactor, next_step

GENERATION_SECONDS = 10_000
"""A key's TTL is longer by this in each generation. Runs are far shorter, so the time left tells the generation."""
ODD = b"+"
"""Keys with this suffix exist only in odd generations. That dates the reads which return no values."""
HEAD_START_SECONDS = 0.1
"""Time for the reads to get as far as their delayed requests."""
COMMIT_WEIGHTS = 1, 4, 1
"""Of COMMIT_STEPS. Most can go wrong right after the commit, when only the coordinator has the new values."""
DELAYED_WEIGHTS = 4, 1
"""Of the coordinator and a participant. A read can be torn if it sees a participant early, and the coordinator late."""
READ_AGAIN_CHANCE = 0.3
"""Probability that further reads begin once a write is acknowledged, which is before its participants apply it."""
REQUESTS_PASSED = 0, 0, 0, 0, 0, 1, 3, 8, 20
"""How many requests a connection sends before the delay begins. Later ones ask for further pages, or validate."""
DELAY_CHANCE = 0.5
"""Probability that the reads which begin at one step of a split are delayed until a later one."""
MUST_HAPPEN_IN_COMMITS = (*(f"probes: delayed until {step}" for step in COMMIT_STEPS), "probes: begun after a write")
MUST_HAPPEN_IN_SPLITS = (
    *(f"probes: begun at {step}" for step in SPLIT_STEPS),
    *(f"probes: delayed until {step}" for step in SPLIT_STEPS[1:]),
)

type Finding = bytes | bool | None
"""What a read says about a key: its value, None if it is missing, or only whether it exists."""
type Findings = Mapping[bytes, Finding]
type Reader = TwistedClient | DeferredTransaction
type Read[Source] = Callable[[Source, Sequence[bytes]], Awaitable[Findings]]


class Generations:
    """Keys that are only written together, and the generations that a read of them may return."""

    def __init__(self, host: ClientHost, names: Iterable[bytes]) -> None:
        """Each of the `names` gives two adjacent keys. The host's own client writes them."""
        self._host = host
        self.keys = sorted(name + suffix for name in names for suffix in (b"", ODD))
        self.oldest = 0
        """The latest generation that has been acknowledged or read. No key exists in generation 0."""
        self._newest = 0  # the latest that a transaction has tried to write

    async def advance(self, first: bytes | None = None) -> None:
        """Write the next generation, unless the store is full. The owner of the name `first` is the coordinator."""

        async def write(txn: DeferredTransaction) -> int:
            # With a blind write, a transaction of unknown outcome could bring an old generation back.
            generation = int(await txn.get(first or self.keys[0]) or 0) + 1
            self._newest = max(self._newest, generation)
            for key in self.keys:
                value = _value_in(generation, key)
                if value is None:
                    txn.delete(key)
                else:
                    txn.put(key, value, seconds=(generation + 0.5) * GENERATION_SECONDS)
            return generation

        with suppress(OutcomeUnknown, OutOfSpace):
            written = await self._host.client.transact(write)
            self.oldest = max(self.oldest, written)

    def check(self, what: str, findings: Findings, oldest: int, *, is_atomic: bool) -> None:
        """Check the result of a read that began when `oldest` was current."""
        allowed = range(oldest, self._newest + 1)
        common = set(allowed)
        for key, finding in findings.items():
            fitting = [generation for generation in allowed if _fits(finding, _value_in(generation, key))]
            assert fitting, f"{what} is stale: it has found {finding!r} for {key!r} after generation {oldest}"
            common.intersection_update(fitting)
            self.oldest = max(self.oldest, fitting[0])
        assert common or not is_atomic, f"{what} is torn: it has found {findings}"


def _value_in(generation: int, key: bytes) -> bytes | None:
    if generation == 0 or (key.endswith(ODD) and generation % 2 == 0):
        return None
    return b"%d" % generation


def _fits(finding: Finding, value: bytes | None) -> bool:
    if isinstance(finding, bool):
        return finding == (value is not None)
    return finding == value


# --- The reads --------------------------------------------------------------------------------------------------------


async def _get(reader: Reader, key: bytes) -> Finding:
    return await reader.get(key)


async def _get_versioned(reader: Reader, key: bytes) -> Finding:
    value, _ = await reader.get_versioned(key)
    return value


async def _seconds_left(reader: Reader, key: bytes) -> Finding:
    seconds = await reader.seconds_left(key)
    if seconds is None:
        return None
    return b"%d" % (seconds // GENERATION_SECONDS)


async def _key_info(reader: Reader, key: bytes) -> Finding:
    return (await reader.key_info(key)).exists


async def _exists(txn: DeferredTransaction, key: bytes) -> Finding:
    return await txn.exists(key)


async def _count(client: TwistedClient, key: bytes) -> Finding:
    """Count a range of one key, because a wider one may contain the keys of other workloads."""
    return await client.count(start=key, end=key) > 0


def _one_by_one[Source](read: Callable[[Source, bytes], Awaitable[Finding]]) -> Read[Source]:
    async def read_each(source: Source, keys: Sequence[bytes]) -> Findings:
        return {key: await read(source, key) for key in keys}

    return read_each


def _among(pairs: Iterable[tuple[bytes, bytes]], keys: Sequence[bytes]) -> Findings:
    values = dict(pairs)
    return {key: values.get(key) for key in keys}


async def _get_many(reader: Reader, keys: Sequence[bytes]) -> Findings:
    return await reader.get_many(keys)


async def _scan(reader: Reader, keys: Sequence[bytes], *, reverse: bool = False) -> Findings:
    return _among(await reader.scan(min(keys), max(keys), reverse=reverse), keys)


async def _pairs(client: TwistedClient, keys: Sequence[bytes], *, reverse: bool = False) -> Findings:
    return _among(await client.pairs(min(keys), max(keys), reverse=reverse).collect(), keys)


async def _versioned_pairs(client: TwistedClient, keys: Sequence[bytes]) -> Findings:
    found = await client.pairs(min(keys), max(keys), versions=True).collect()
    return _among([(key, value) for key, value, _ in found], keys)


async def _keys(client: TwistedClient, keys: Sequence[bytes]) -> Findings:
    found = await client.keys(min(keys), max(keys)).collect()
    return {key: key in found for key in keys}


async def _keys_in_transaction(txn: DeferredTransaction, keys: Sequence[bytes]) -> Findings:
    found = await txn.keys(min(keys), max(keys))
    return {key: key in found for key in keys}


async def _watch(client: TwistedClient, keys: Sequence[bytes]) -> Findings:
    """Return the pairs with which a watch begins. Only a live copy tells when those are complete."""
    copy = await client.live_copy(min(keys), max(keys)).start()
    findings = _among(copy.pairs.items(), keys)
    await copy.close()
    return findings


KEY_READS: dict[str, Callable[[TwistedClient, bytes], Awaitable[Finding]]] = {
    "get": _get,
    "get_versioned": _get_versioned,
    "seconds_left": _seconds_left,
    "key_info": _key_info,
    "count": _count,
}
PAGED_READS: dict[str, Read[TwistedClient]] = {
    "pairs": _pairs,
    "pairs in reverse": partial(_pairs, reverse=True),
    "pairs with versions": _versioned_pairs,
    "keys": _keys,
    "watch": _watch,
}
ATOMIC_READS: dict[str, Read[TwistedClient]] = {
    "get_many": _get_many,
    "scan": _scan,
    "scan in reverse": partial(_scan, reverse=True),
}
TRANSACTION_READS: dict[str, Read[DeferredTransaction]] = {
    "txn.get": _one_by_one(_get),
    "txn.get_versioned": _one_by_one(_get_versioned),
    "txn.seconds_left": _one_by_one(_seconds_left),
    "txn.exists": _one_by_one(_exists),
    "txn.get_many": _get_many,
    "txn.scan": _scan,
    "txn.keys": _keys_in_transaction,
}


class Probe:
    """A client process that makes all kinds of read at once, and is idle otherwise. So its map can be outdated."""

    def __init__(self, host: ClientHost, generations: Generations) -> None:
        self._host = host
        self._world = host.world
        self._generations = generations
        self._reactor = DelayingReactor(host.reactor)
        self._client = self._new_client()

    def _new_client(self) -> TwistedClient:
        return self._host.new_client(reactor=self._reactor)

    def start(self, work: Coroutine[Any, Any, None]) -> Deferred[None]:
        """Run a coroutine. Its error fails the simulation."""

        def failed(why: Failure) -> None:
            if isinstance(why.value, Exception):
                self._host.errors.append(why.value)

        return Deferred.fromCoroutine(work).addErrback(failed)

    # --- Aiming -------------------------------------------------------------------------------------------------------

    async def meet_commit(self, servers: Mapping[bytes, str]) -> None:
        """Read across a write: the requests to one server arrive only at a step of its commit.

        `servers` has the host that owns each name of the generations.
        """
        rng = self._world.rng
        first, other = rng.sample(list(servers), 2)
        (delayed,) = rng.choices((first, other), DELAYED_WEIGHTS)
        (step,) = rng.choices(COMMIT_STEPS, COMMIT_WEIGHTS)
        self._delay([servers[delayed]])
        reads = [self._read_all(self._generations.keys)]
        await deferLater(self._reactor, HEAD_START_SECONDS)
        self._resume_at(step)
        await self._generations.advance(first)
        if rng.random() < READ_AGAIN_CHANCE:
            self._world.counts["probes: begun after a write"] += 1
            # A read of one partition is not validated, so nothing makes up for a lock that it has ignored.
            keys = rng.choice((self._generations.keys, [other, other + ODD]))
            reads.append(self._read_all(keys))
        await DeferredList(reads)

    async def meet_split(self, step: str, servers: Collection[str]) -> None:
        """Learn the map, and read at a step of the next split. The requests may be delayed until a later one."""
        rng = self._world.rng
        await self._client.get_many(self._generations.keys)
        count = SPLIT_STEPS.index(step) + 1
        for each in SPLIT_STEPS[:count]:  # A group is also assigned its ranges before the fence.
            await next_step(self._world, each)
        self._world.counts[f"probes: begun at {step}"] += 1
        later_steps = SPLIT_STEPS[count:]
        if later_steps and rng.random() < DELAY_CHANCE:
            self._delay(servers)
            self._resume_at(rng.choice(later_steps))
        await DeferredList([self._read_all(self._generations.keys), self.start(self._generations.advance())])
        await self._client.close()

    def _delay(self, servers: Collection[str]) -> None:
        self._reactor.delay(servers, self._world.rng.choice(REQUESTS_PASSED))

    def _resume_at(self, step: str) -> None:
        self._world.counts[f"probes: delayed until {step}"] += 1
        self._reactor.resume_at(step)

    # --- Reading ------------------------------------------------------------------------------------------------------

    def _read_all(self, keys: list[bytes]) -> Deferred[Any]:
        rng = self._world.rng
        client = self._client
        reads: list[Coroutine[Any, Any, None]] = []
        for name, read_key in KEY_READS.items():
            # The client sends a lone get as a Get, and simultaneous ones as one Read.
            for key in rng.sample(keys, rng.choice((1, len(keys)))):
                reads.append(self._check(name, partial(_one_by_one(read_key), client, [key]), is_atomic=False))
        for name, read in PAGED_READS.items():
            reads.append(self._check(name, partial(read, client, keys), is_atomic=False))
        for name, read in ATOMIC_READS.items():
            reads.append(self._check(name, partial(read, client, keys), is_atomic=True))
        # Several transactions would mostly conflict with the write and take turns, which keep it from its steps.
        name = rng.choice(list(TRANSACTION_READS))
        reads.append(self._check(name, partial(self._transact, TRANSACTION_READS[name], keys), is_atomic=True))
        reads.append(self._check("a backup", partial(self._back_up, keys), is_atomic=True))
        rng.shuffle(reads)
        return DeferredList([self.start(each) for each in reads])

    async def _check(self, name: str, read: Callable[[], Awaitable[Findings]], *, is_atomic: bool) -> None:
        oldest = self._generations.oldest
        self._generations.check(name, await read(), oldest, is_atomic=is_atomic)
        self._world.counts["probes: reads"] += 1

    async def _transact(self, read: Read[DeferredTransaction], keys: list[bytes]) -> Findings:
        async def read_keys(txn: DeferredTransaction) -> Findings:
            return await read(txn, keys)

        with suppress(OutcomeUnknown, OutOfSpace):  # Its validation in several partitions is a write.
            return await self._client.transact(read_keys)
        return {}

    async def _back_up(self, keys: list[bytes]) -> Findings:
        """Back up the store, or export the range of `keys` if those are only a part of the probe's."""
        wanted = ALL_KEYS
        if keys != self._generations.keys:
            wanted = KeyRange(min(keys), key_after(max(keys)))
        pairs = await back_up(self._world, self._new_client, wanted)
        return _among(pairs.items(), keys)
