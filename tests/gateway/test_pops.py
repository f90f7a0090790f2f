"""A pop whose commit has begun outlasts the timeout, because only its reply has the element."""

import socket

import pytest
from pytest_twisted import async_yield_fixture, ensureDeferred
from twisted.internet import reactor
from twisted.internet.defer import Deferred, DeferredQueue
from twisted.internet.task import Clock

from madkv import TwistedClient
from madkv.client.coordination.transactions import AsyncTransaction
from madkv.client.core.writer import Writer
from madkv.errors import ProtocolError
from madkv.gateway.execute import Executor
from madkv.gateway.factory import Gateway
from tests.gateway.in_process import Client

TIMEOUT_SECONDS = 10
WORKER_TIMEOUT_SECONDS = 0.1
DONE = ["ping", "done"]
SCRIPTS = {
    "POP": "return redis.call('rpop', 'list')",
    "TAKE_DUE": """local due = redis.call('zrangebyscore', 'zset', 0, 5)
        redis.call('zremrangebyscore', 'zset', 0, 5)
        return due""",
}
POPS = [
    "lpop list",
    "rpop list 2",
    "lmpop 2 absent list left",
    "lmove list taken left right",
    "rpoplpush list taken",
    "spop set",
    "zpopmin zset",
    "zpopmax zset",
    "zmpop 1 zset min",
    "getdel string",
    "incr n; rpop list",
    "watch n; rpop list",
    "multi; rpop list; exec",
    "multi; rpop list; select 0; exec",
    "watch n; multi; rpop list; exec",
    "multi; lrange list 0 9; ltrim list 10 -1; exec",
    "multi; smembers set; del absent set; exec",
    "multi; hget hash field; hdel hash field; exec",
    "eval POP 0",
    "eval TAKE_DUE 0",
]
OTHERS = [
    "rpush list more",
    "zrem zset job",
    "rpop absent",
    "multi; lpop absent 2; spop absent 2; zpopmin absent; incr n; exec",
    "multi; lrange list 0 9; del set; exec",
    "multi; zremrangebyscore zset 0 5; zadd zset 9 now; zrange zset 0 -1; exec",
]


def send(gateway, text):
    return Client(gateway, *[[SCRIPTS.get(word, word) for word in each.split()] for each in text.split(";")])


async def replies_of(client):
    client.send(DONE)
    return await client.read_until(b"done")


@async_yield_fixture()
async def filled(backend, store):
    """A gateway with a job in a key of each type, and with a clock that the test advances."""
    clock = Clock()
    client = TwistedClient(reactor, backend.address)
    gateway = Gateway(clock, Executor(clock, client, TIMEOUT_SECONDS), (b"web/",), None)
    await replies_of(
        send(gateway, "rpush list job; sadd set job; zadd zset 1 job; hset hash field job; set string job")
    )
    yield gateway
    await client.close()


@pytest.fixture
def commits(filled, monkeypatch):
    """A queue with a Deferred for each commit. The store's answer is held back until the test fires that."""
    queue = DeferredQueue()
    end = AsyncTransaction.end

    async def end_late(transaction, is_failed=False):
        conflict = await end(transaction, is_failed)
        answer = Deferred()
        reactor.callLater(0, queue.put, answer)
        await answer
        return conflict

    monkeypatch.setattr(AsyncTransaction, "end", end_late)
    return queue


@pytest.mark.parametrize("commands", POPS)
@ensureDeferred
async def test_a_pop_delivers_its_element_after_a_stalled_commit(filled, commits, commands):
    client = send(filled, commands)
    if commands.startswith("watch"):
        (await commits.get()).callback(None)
    answer = await commits.get()
    filled.reactor.pump([TIMEOUT_SECONDS] * 3)
    answer.callback(None)
    assert b"job" in await replies_of(client)


@pytest.mark.parametrize("commands", OTHERS)
@ensureDeferred
async def test_commands_that_pop_nothing_keep_their_timeout(filled, commits, commands):
    client = send(filled, commands)
    await commits.get()
    filled.reactor.advance(TIMEOUT_SECONDS)
    assert b"-TIMEOUT" in client.value()


@ensureDeferred
async def test_a_pop_that_times_out_before_its_commit_takes_nothing(filled):
    running, queued = send(filled, "rpop list"), send(filled, "rpop list")
    filled.reactor.advance(TIMEOUT_SECONDS)
    assert b"-TIMEOUT" in running.value() and b"-TIMEOUT" in queued.value()
    assert b"job" in await replies_of(send(filled, "rpop list"))


@ensureDeferred
async def test_a_stalled_pop_holds_up_no_other_connection_beyond_the_timeout(filled, commits):
    send(filled, "rpush list first")
    worker, producer = send(filled, "lpop list"), send(filled, "rpush list second")
    (await commits.get()).callback(None)
    shared = await commits.get()
    filled.reactor.advance(TIMEOUT_SECONDS)
    assert b"-TIMEOUT" in producer.value() and not worker.value()

    later = send(filled, "rpush list third")
    (await commits.get()).callback(None)
    assert (await replies_of(later)).startswith(b":3\r\n")
    shared.callback(None)
    assert b"job" in await replies_of(worker)


# --- Workers that leave -----------------------------------------------------------------------------------------------


@ensureDeferred
async def test_a_worker_that_leaves_before_its_commit_takes_nothing(filled):
    leaving = [send(filled, "rpop list") for _ in range(3)]
    waiting = send(filled, "rpop list")
    filled.reactor.advance(WORKER_TIMEOUT_SECONDS)
    for worker in leaving:
        worker.connection.connectionLost()
    assert b"job" in await waiting.read_until(b"\r\n")


@pytest.mark.parametrize("commands", ["rpop list", "reset; rpop list"])
@ensureDeferred
async def test_a_worker_that_gives_up_with_quit_takes_nothing(filled, commands):
    worker = send(filled, commands)
    filled.reactor.advance(WORKER_TIMEOUT_SECONDS)
    worker.send(["quit"])
    worker.connection.connectionLost()
    assert b"job" in await replies_of(send(filled, "rpop list"))


@pytest.mark.parametrize("store_seconds", [0, TIMEOUT_SECONDS / 2])
@pytest.mark.parametrize(
    "commands",
    [
        "rpop list",
        "incr n; rpush list more; lpop list 2",
        "multi; incr n; rpop list; exec",
        "eval POP 0",
        pytest.param("rpush list more; lpop list; " * 50 + "lpop list", id="long"),
    ],
)
@ensureDeferred
async def test_a_pop_runs_if_its_sender_closes_without_waiting(filled, commands, store_seconds):
    filled.reactor.advance(TIMEOUT_SECONDS)
    send(filled, commands).connection.connectionLost()
    filled.reactor.advance(store_seconds)
    assert (await replies_of(send(filled, "rpush list last"))).startswith(b":1\r\n")


@ensureDeferred
async def test_a_pop_runs_although_a_busy_gateway_notices_the_close_late(filled):
    sender = send(filled, "rpop list")
    ours, theirs = socket.socketpair()
    with ours:
        theirs.close()
        sender.connection.transport.fileno = ours.fileno
        filled.reactor.advance(10 * WORKER_TIMEOUT_SECONDS)
        sender.connection.connectionLost()
    assert (await replies_of(send(filled, "rpush list last"))).startswith(b":1\r\n")


@ensureDeferred
async def test_a_pop_that_nobody_awaits_keeps_its_timeout(filled, commits):
    send(filled, "rpop list").connection.connectionLost()
    answer = await commits.get()
    filled.reactor.advance(TIMEOUT_SECONDS)
    assert answer.called and not filled.executor.timeouts.deadlines


@ensureDeferred
async def test_a_producer_that_leaves_still_pushes(filled):
    send(filled, "rpush list more").connection.connectionLost()
    assert b"more" in await replies_of(send(filled, "rpop list"))


@ensureDeferred
async def test_a_stalled_pop_is_given_up_once_its_worker_has_left(filled, commits):
    worker = send(filled, "rpop list")
    answer = await commits.get()
    filled.reactor.pump([TIMEOUT_SECONDS] * 3)
    assert not answer.called
    worker.connection.connectionLost()
    filled.reactor.advance(TIMEOUT_SECONDS)
    assert answer.called and not filled.executor.timeouts.deadlines


@pytest.mark.parametrize("was_executed, delivered, left", [(False, b"job", 2), (True, b"second", 1)])
@ensureDeferred
async def test_a_shared_commit_is_resent_only_for_the_worker_that_waits(
    filled, monkeypatch, was_executed, delivered, left
):
    """The shared commit, or else its response, is lost. Meanwhile the first of its two workers leaves."""
    send_batch, answered = Writer._send, Writer.answered

    def lose(writer, index, floor, replica, batch, response=None):
        monkeypatch.undo()
        filled.reactor.advance(WORKER_TIMEOUT_SECONDS)
        leaving.connection.connectionLost()
        answered(writer, index, floor, replica, batch, ProtocolError("the connection is closed"))

    def send_and_lose(writer, batch):
        if not producer.value():
            send_batch(writer, batch)
        elif was_executed:
            monkeypatch.setattr(Writer, "answered", lose)
            send_batch(writer, batch)
        else:
            lose(writer, writer.session.index, writer.session.floor, 0, writer._sending(batch))

    monkeypatch.setattr(Writer, "_send", send_and_lose)
    producer = send(filled, "rpush list second third")
    leaving, waiting = send(filled, "lpop list"), send(filled, "lpop list")
    assert delivered in await waiting.read_until(b"\r\n")
    assert leaving.connection not in filled.connections.values()
    assert (await replies_of(send(filled, "llen list"))).startswith(b":%d" % left)
