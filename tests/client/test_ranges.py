"""Ranges in every client: a lone bound, one key, pagination, and keys without their values."""

from collections.abc import AsyncIterable
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]

from madkv import InvalidArgument
from madkv.wire import codec
from madkv.wire.boxes import COMMAND, Box
from tests.client.any_client import first
from tests.client.cluster_in_process import (
    FACES,
    THREE,
    ClientOf,
    Cluster,
    proxy_before,
    result_of,
    run_program,
    transact,
)
from tests.client.proxy import Fate

PAIRS = [(b"a/1", b"x"), (b"jobs/1", b"x"), (b"jobs/2", b"x"), (b"users/1", b"x")]


async def listed(items: Any) -> list[Any]:
    return [each async for each in items] if isinstance(items, AsyncIterable) else list(items)


@FACES
@pytest_twisted.ensureDeferred
async def test_every_method_refuses_a_lone_bound(face: str) -> None:
    async def refuses(owner: Any, *names: str) -> None:
        for name in names:
            with pytest.raises(InvalidArgument, match=f"{name}.. got only one bound: write prefix=.* start="):
                await result_of(getattr(owner, name)("jobs/"))

    async def program(store: Any) -> None:
        await result_of(store.put_many(PAIRS))
        await refuses(store, "scan", "pairs", "watch", "live_copy", "delete_range")
        await transact(store, lambda txn: refuses(txn, "scan", "keys"))
        assert await result_of(store.scan()) == PAIRS

    async with Cluster(*THREE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await run_program(store, program)


@FACES
@pytest_twisted.ensureDeferred
async def test_a_positional_bound_of_none_opens_the_range_of_a_read_but_not_of_a_delete(face: str) -> None:
    async def program(store: Any) -> None:
        await result_of(store.put_many(PAIRS))
        for bounds, named in (("jobs/", None), {}), (("jobs/",), {"end": None}), ((None, "jobs/"), {}):
            with pytest.raises(InvalidArgument, match="only one bound"):
                await result_of(store.delete_range(*bounds, **named))
        for bounds, named in ((), {"start": "a"}), (("a", None), {}), (("a",), {"end": "z"}), ((None,), {}):
            assert await result_of(store.scan(*bounds, **named)) == PAIRS
        assert await result_of(store.scan("jobs/2", prefix="jobs/")) == PAIRS[2:3]

    async with Cluster(*THREE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await run_program(store, program)


@FACES
@pytest_twisted.ensureDeferred
async def test_a_watch_of_one_key_ignores_its_neighbours(face: str) -> None:
    async def program(store: Any) -> None:
        watch = store.watch(key="jobs/1")
        batches = watch.together()
        assert (await first(1, watch))[0].is_start and len((await first(1, batches))[0]) == 1
        for key in "jobs/", "jobs/1\0", "jobs/10", "jobs/2", "jobs/1":
            await result_of(store.put(key, "x"))
        assert await first(1, watch) == (await first(1, batches))[0] == [(b"jobs/1", b"x")]

    async with Cluster(*THREE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await run_program(store, program)


@FACES
@pytest_twisted.ensureDeferred
async def test_a_prefix_can_be_read_a_page_at_a_time(face: str) -> None:
    keys = [b"jobs/1", b"jobs/2".ljust(511, b"x"), b"jobs/3", b"jobs/4".ljust(511, b"\xff"), b"jobs/\xff"]

    async def program(store: Any) -> None:
        await result_of(store.put_many(dict.fromkeys([b"a", *keys, b"jobs0", b"users"], b"")))
        pages, start = [], None
        while page := await listed(store.keys(prefix="jobs/", start=start, limit=2)):
            assert await listed(store.pairs(prefix="jobs/", start=start, limit=2)) == [(key, b"") for key in page]
            pages.append(page)
            start = page[-1] + b"\0"
        assert pages == [keys[:2], keys[2:4], keys[4:]]
        assert await listed(store.keys(prefix="jobs/", end="jobs/3", reverse=True)) == keys[2::-1]
        assert await result_of(store.delete_range(prefix="jobs/", start=keys[1] + b"\0")) == 3
        assert await result_of(store.count()) == 5

    async with Cluster(*THREE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await run_program(store, program)


@FACES
@pytest_twisted.ensureDeferred
async def test_keys_are_listed_and_counted_without_their_values(face: str) -> None:
    keys, values = [b"a", *(b"jobs/%d" % number for number in range(8)), b"users"], list[bytes]()

    def note_values(direction: str, box: Box) -> Fate:
        if COMMAND not in box and b"pairs" in box:
            values.extend(value for _, value in codec.take_page(box)[0])
        return Fate.PASS

    async def program(store: Any) -> None:
        await result_of(store.put_many(dict.fromkeys(keys, bytes(100_000))))
        assert await listed(store.keys()) == keys
        assert await result_of(store.count(start="b")) == 9
        assert await result_of(store.count(start="b", end="a")) == 0

    async with Cluster(*THREE) as cluster:
        with proxy_before(cluster, 1, 0, note_values):
            cluster.cut(*THREE)
            async with ClientOf(face, managers=cluster.managers_text) as store:
                await run_program(store, program)
    assert values == [b""] * 8  # those of `keys`; a count transfers no pairs
