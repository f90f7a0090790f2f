"""`put_many` in each client."""

from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]

from madkv import InvalidArgument, TimedOut, WriteTimedOut
from madkv.limits import VALUE_BYTES_MAX
from tests.client.cluster_in_process import FACES, THREE, ClientOf, Cluster, failure_of, run_program


@FACES
@pytest_twisted.ensureDeferred
async def test_many_pairs_take_few_log_entries_despite_a_lost_response(face: str) -> None:
    pairs = [(b"%c%d" % (97 + number % 26, number), b"%d" % number) for number in range(1100)]
    pairs += [(b"large%d" % number, bytes(VALUE_BYTES_MAX)) for number in range(2)]
    async with Cluster(*THREE, replicas=3) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        await store.put_many([])
        await store.put(b"a0", b"")
        cluster.groups[0].interrupts = 1
        await store.put_many(iter(pairs))
        assert sum(group.replica.last_applied for group in cluster.groups) < 50
        assert await store.scan() == sorted(pairs)


@FACES
@pytest_twisted.ensureDeferred
async def test_nothing_is_written_if_any_argument_is_invalid(face: str) -> None:
    valid = [(b"%d" % number, b"") for number in range(1001)]
    async with Cluster(*THREE) as cluster, ClientOf(face, managers=cluster.managers_text) as store:
        for pairs, seconds, words in [
            ([*valid, ("", "")], None, "the pair at index 1,001: a key has 1 to 511 bytes"),
            ({"a": 1}, None, "this value is of type int"),
            (["ab"], None, "the item at index 0 is not one"),
            ([{"key": "a", "value": "b"}], None, "the item at index 0 is not one"),
            ("ab", None, "a mapping or a list of pairs, not str"),
            (valid, 0, "seconds must be 0.001 to"),
            ([*valid, ("a", bytes(VALUE_BYTES_MAX + 1))], 60, "a value has at most"),
        ]:
            error = await failure_of(store.put_many(pairs, seconds))
            assert isinstance(error, InvalidArgument) and words in str(error)
        assert await store.scan() == []


@pytest_twisted.ensureDeferred
async def test_pairs_and_keys_may_come_from_the_same_blocking_client() -> None:
    async def copy(client: Any) -> None:
        client.put("a", "1")
        client.put_many((key, client.get("a")) for key in "bc")
        assert client.get_many(key for key, _ in client.pairs(start="b")) == {b"b": b"1", b"c": b"1"}

    async with Cluster(*THREE) as cluster, ClientOf("blocking", managers=cluster.managers_text) as store:
        await run_program(store, copy)
        assert await store.scan() == [(b"a", b"1"), (b"b", b"1"), (b"c", b"1")]


@pytest.mark.parametrize(("keys", "kind"), [("z", TimedOut), ("za", WriteTimedOut), ("az", WriteTimedOut)])
@pytest.mark.usefixtures("clock_without_stalls")
@pytest_twisted.ensureDeferred
async def test_a_timeout_says_whether_pairs_may_have_been_written(keys: str, kind: type) -> None:
    async with Cluster(*THREE) as cluster, ClientOf("blocking", managers=cluster.managers_text) as store:
        await cluster.groups[2].servers[0].down()
        await store.put("a", "")  # opens the session, so that the next write to this partition is sent at once
        store._client._timeout = 0.2
        assert type(await failure_of(store.put_many(dict.fromkeys(keys, "1")))) is kind
        store._client._timeout = None
        cluster.groups[2].servers[0].up()
        await store.put("y", "")
        assert await store.get("z") is None, "the unsent write was abandoned"
