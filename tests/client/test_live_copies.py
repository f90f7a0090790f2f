"""Live copies in every client, against real state machines."""

import gc
import os
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from madkv.client.blocking import BlockingClient
from madkv.client.blocking.background import Background
from madkv.client.coordination.changes import Change
from madkv.errors import Abandoned, InUse, InvalidArgument, TimedOut
from madkv.state.operations import Expire
from madkv.wire.transactions import encode_expiring
from madkv.wire.writes import PUT_FOR
from tests.client.any_client import of, play
from tests.client.cluster_in_process import FACES, THREE, ClientOf, Cluster, failure_of, network, put
from tests.client.raw import written

KEYS = [b"a", b"b"]


@FACES
@pytest_twisted.ensureDeferred
async def test_a_copy_follows_all_changes(face: str) -> None:
    """This holds even after the client has lost its connections."""

    async def put_both(store: Any, value: bytes) -> None:
        await of(store.transact(lambda txn: [txn.put(key, value) for key in KEYS] and None))

    async def use(store: Any) -> None:
        await of(store.put(b"q", b"0"))
        copy = await of(store.live_copy(prefix=b"").start())
        pairs = copy.pairs
        assert pairs == {b"q": b"0"}
        for number in range(1, 5):
            await put_both(store, b"%d" % number)
            newer = await of(copy.newer_than(pairs))
            assert newer == {b"q": b"0", **dict.fromkeys(KEYS, b"%d" % number)}
            pairs = newer
            network.callFromThread(cluster.groups[0].servers[0].break_connections)
        await of(store.delete(b"a"))
        assert await of(copy.newer_than(pairs)) == {b"q": b"0", b"b": b"4"}
        assert pairs[b"a"] == b"4", "a mapping never changes"
        with pytest.raises(InUse):
            await of(copy.start())
        assert 0 <= copy.seconds_silent < 60
        await of(copy.close())
        await of(copy.close())
        with pytest.raises(Abandoned, match="this live copy was closed"):
            print(copy.pairs)
        with pytest.raises(Abandoned, match="this live copy was closed"):
            await of(copy.newer_than(pairs))
        assert (await of(copy.start())).pairs == {b"q": b"0", b"b": b"4"}
        copies.append(copy)

    copies = list[Any]()
    async with Cluster(*THREE) as cluster:
        async with ClientOf(face, managers=cluster.managers_text) as store:
            await play(face, store, use)
            assert copies[0].pairs == {b"q": b"0", b"b": b"4"}, "any thread may read it"
        with pytest.raises(Abandoned):
            print(copies[0].pairs)


def test_a_blocking_live_copy_follows_changes_and_refuses_misuse(server: Any) -> None:
    with BlockingClient(server.address) as store:
        unused = store.live_copy()
        with pytest.raises(InvalidArgument, match="was not started"):
            print(unused.pairs)
        with pytest.raises(InvalidArgument, match="ends before it starts"):
            store.live_copy(b"b", b"a")
        with store.live_copy(prefix=b"live/") as copy:
            pairs = copy.pairs
            assert copy.newer_than(pairs, timeout=0.01) is pairs
            child = os.fork()
            if not child:
                try:
                    print(copy.pairs)
                except InvalidArgument:
                    copy.close()
                    os._exit(7)
                os._exit(1)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
            store.put(b"live/a", b"1")
            assert copy.newer_than(pairs) == {b"live/a": b"1"}


@pytest_twisted.ensureDeferred
async def test_the_timeout_of_a_blocking_client_limits_only_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """While no server responds, the copy keeps its contents."""
    async with Cluster([b""], [0]) as cluster:
        (server,) = cluster.groups[0].servers
        async with ClientOf("blocking", managers=cluster.managers_text, timeout=0.2) as store:
            with monkeypatch.context() as patched:  # the first start must succeed, however long it takes
                patched.setattr(Background, "run", lambda self, work, _=None, run=Background.run: run(self, work))
                copy = await deferToThread(store._client.live_copy().start)
            pairs = copy.pairs
            await server.down()
            assert isinstance(await failure_of(store.get(b"a")), TimedOut)
            assert isinstance(await failure_of(deferToThread(store._client.live_copy().start)), TimedOut)
            assert copy.pairs is pairs
            server.up()
            put(cluster.groups[0], b"a", b"1")
            assert await deferToThread(copy.newer_than, pairs) == {b"a": b"1"}


@pytest_twisted.ensureDeferred
async def test_a_copy_outlasts_the_timeout_of_a_twisted_client() -> None:
    async with (
        Cluster([b""], [0]) as cluster,
        ClientOf("deferred", managers=cluster.managers_text, timeout=1.0) as store,
    ):
        copy, (server,) = await store.live_copy().start(), cluster.groups[0].servers
        pairs = copy.pairs
        await server.down()
        for _ in range(2):  # well beyond the timeout
            assert isinstance(await failure_of(store.get(b"a")), TimedOut)
        server.up()
        put(cluster.groups[0], b"a", b"1")
        assert await copy.newer_than(pairs) == {b"a": b"1"}


@pytest_twisted.ensureDeferred
async def test_a_coroutine_that_waits_for_a_copy_is_not_garbage_collected() -> None:
    async with Cluster(*THREE) as cluster, ClientOf("deferred", managers=cluster.managers_text) as store:
        ended: Deferred[Any] = Deferred()

        async def follow() -> None:
            pairs = None
            try:
                async with store.live_copy() as copy:
                    pairs = copy.pairs
            finally:
                ended.callback(pairs)

        Deferred.fromCoroutine(follow())  # nothing refers to it
        gc.collect()
        assert await ended == {}


@pytest_twisted.ensureDeferred
async def test_a_copy_does_not_see_the_late_deletion_of_a_key_that_expired_before_it_started() -> None:
    async with Cluster(*THREE) as cluster, ClientOf("deferred", managers=cluster.managers_text) as store:
        group = cluster.groups[0]
        group.expirer.stop()
        await written(store, PUT_FOR, b"a", encode_expiring(b"1", ttl_ms=1))
        while await store.get(b"a") is not None:
            group.replica.propose(Expire(2**62, 0), lambda outcome: None)
        async with store.live_copy(b"a", b"b") as copy:
            pairs = copy.pairs
            assert group.fsm.pairs.get(b"a") == b"1" and pairs == {}
            group.replica.propose(Expire(0, 1), lambda outcome: None)
            await store.put(b"b", b"2")
            while not pairs:
                pairs = await copy.newer_than(pairs)
            assert group.fsm.pairs.get(b"a") is None and pairs == {b"b": b"2"}


def test_a_loaded_copy_keeps_no_second_list_of_its_pairs(server: Any) -> None:
    with BlockingClient(server.address) as store:
        store.put_many({b"kept/%d" % number: b"v" for number in range(50)})
        with store.live_copy(prefix=b"kept/") as copy:
            assert len(copy.pairs) == 50
            gc.collect()
            assert not [each for each in gc.get_objects() if type(each) is Change and each.key in copy.pairs]
