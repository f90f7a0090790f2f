"""The calls of a row, made in the same way on MadKV and on etcd."""

import hashlib
import random
from collections.abc import Iterator, Sequence
from itertools import cycle
from statistics import median
from typing import Any

import attrs
from twisted.internet.defer import Deferred

from tools.bench.conditions.stores import Pairs
from tools.bench.peers.etcd_pipelined import PipelinedEtcd
from tools.bench.peers.http2 import RpcError
from tools.bench.pipeline import Figures, Pipeline
from tools.bench.pipelined import IncorrectResponse, MadKV

VALUE_BYTES = 800
FILL_PAIRS = 500
TTL_SECONDS = 3600


def key_of(number: int) -> bytes:
    """Return a key. Consecutive numbers give keys that are far apart, as random ones are."""
    return b"k/" + hashlib.sha256(b"%d" % number).hexdigest()[:16].encode()


def batches_of(pairs: int) -> Iterator[Pairs]:
    """Yield the pairs that a store is filled with."""
    for first in range(0, pairs, FILL_PAIRS):
        yield {key_of(number): bytes(VALUE_BYTES) for number in range(first, min(pairs, first + FILL_PAIRS))}


@attrs.frozen
class Calls:
    """Calls on random keys of the filled store."""

    rate: float = 0
    """Calls per second, in an open loop. 0 means a closed loop."""
    in_flight: int = 1024
    connections: int = 1
    """The calls take these in turn."""
    reads: bool = False
    has_ttl: bool = False
    may_miss: bool = False
    """Whether keys may have been deleted."""
    value_bytes_max: int = VALUE_BYTES
    """The sizes of the values are spread evenly on a logarithmic scale, from VALUE_BYTES up to this."""


class Load:
    """A client of a store. etcd gives up on a slow call, which then counts as failed; MadKV's client does not."""

    def __init__(self, reactor: Any, is_etcd: bool, address: str, calls: Calls, pairs: int) -> None:
        self._reactor, self._address, self._calls, self._pairs = reactor, address, calls, pairs
        self._client: Any = None if is_etcd else MadKV(reactor, address)
        self._random = random.Random()
        self._failed = 0
        single = attrs.evolve(calls, connections=1)
        self._others = [Load(reactor, is_etcd, address, single, pairs) for _ in range(calls.connections - 1)]

    async def run(self, seconds: float, until: Deferred[Any] | None = None) -> Figures:
        """Make calls for this long, or until a Deferred fires. Return the figures of `Pipeline`, and `failed`."""
        loads = [self, *self._others]
        for load in loads:
            await load._call()  # This connects, and opens a session.
        turns = cycle(loads)
        pipeline = Pipeline(self._reactor, lambda: Deferred.fromCoroutine(next(turns)._call()), self._calls.in_flight)
        running = pipeline.open(self._calls.rate, seconds) if self._calls.rate else pipeline.closed(seconds)
        if until is not None:
            until.addBoth(pipeline.end_early)
        figures = await running
        for load in loads:
            if load._client is not None:
                await load._client.close()
        failed = sum(load._failed for load in loads)
        return figures | {"failed": failed, "throughput": max(0, figures["calls"] - failed) / figures["seconds"]}

    async def _call(self) -> None:
        calls, key = self._calls, key_of(self._random.randrange(self._pairs))
        if (client := self._client) is None:
            client = PipelinedEtcd(self._reactor, self._address)
            await client.connect()
            self._client = client
        exists: bool | None
        try:
            if calls.reads:
                value = await client.get(key)
                exists = value is not None
                if exists and len(value) != VALUE_BYTES:
                    raise IncorrectResponse(f"a value of {VALUE_BYTES} bytes was read as {len(value)} bytes")
            else:
                size = VALUE_BYTES * (calls.value_bytes_max / VALUE_BYTES) ** self._random.random()
                value = self._random.randbytes(8).ljust(int(size), b"\0")  # A store could skip an equal value.
                exists = await client.put(key, value, *[TTL_SECONDS] * calls.has_ttl)
        except RpcError:
            self._failed += 1
            self._client = None if self._client is client else self._client
            return
        if exists is False and not calls.may_miss:
            raise IncorrectResponse(f"the stored key {key!r} was reported missing")


def median_of(runs: Sequence[Figures]) -> Figures:
    """Return the median of each figure of several runs, and their total of failed and unfinished calls."""
    latencies = {name: median(each["latency_us"][name] for each in runs) for name in ("p50", "p99", "max")}
    totals = {name: sum(each[name] for each in runs) for name in ("failed", "unfinished")}
    return {"throughput": median(each["throughput"] for each in runs), "latency_us": latencies, **totals}


def cells_of(figures: Figures, elections: int, *notes: str) -> list[str]:
    """Return the cells of a row's results."""
    problems = [f"{figures[name]:,} {name}" for name in ("failed", "unfinished") if figures[name]]
    p50, p99, longest = (figures["latency_us"][name] / 1000 for name in ("p50", "p99", "max"))
    latencies = f"{p50:,.1f}", f"{p99:,.0f}", f"{longest:,.0f}"
    return [f"{figures['throughput']:,.0f}", *latencies, str(elections), ", ".join([*problems, *notes])]
