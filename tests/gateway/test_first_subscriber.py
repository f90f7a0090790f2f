"""Clients publish without awaiting the reply to SUBSCRIBE, while the gateway's watch of messages has yet to start.

The gateway runs in this process, so that the tests decide the order of requests, the time, and when a watch starts.
"""

import pytest
from pytest_twisted import async_yield_fixture, ensureDeferred
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from madkv import TwistedClient
from madkv.gateway.bus import Bus
from madkv.gateway.execute import Executor
from madkv.gateway.factory import Gateway
from tests.gateway.in_process import Client

TIMEOUT_SECONDS = 10
PUBLISH = ["publish", "c", "first"]
SUBSCRIBE = ["subscribe", "c"]
PUBLISHING = {
    "alone": [PUBLISH],
    "pipeline": [["set", "k", 1], PUBLISH],
    "multi": [["multi"], ["incr", "n"], PUBLISH, ["exec"]],
    "watched multi": [["watch", "n"], ["multi"], PUBLISH, ["exec"]],
    "script": [["eval", "return redis.call('publish', 'c', 'first')", 0]],
    "script that reads": [["eval", "return redis.call('get', 'there') and redis.call('publish', 'c', 'first')", 0]],
}
SUBSCRIBING = {
    "pattern": [["psubscribe", "c*"]],
    "handshake": [["hello", 3], ["client", "setname", "web"], ["select", 0], SUBSCRIBE],
    "second channel": [["subscribe", "own"], SUBSCRIBE],
    "after the last unsubscribe": [["subscribe", "own"], ["unsubscribe"], SUBSCRIBE],
    "multi": [["multi"], SUBSCRIBE, ["exec"]],
}


@pytest.fixture
def start_watch(monkeypatch):
    """Delay the bus's first watch until this function is called."""
    allowed = Deferred()
    follow = Bus._follow

    async def follow_later(bus, watch):
        if not allowed.called:
            await allowed
        await follow(bus, watch)

    monkeypatch.setattr(Bus, "_follow", follow_later)
    return lambda: allowed.callback(None)


@async_yield_fixture()
async def quiet(backend, store, start_watch):
    """A gateway without subscribers."""
    store.put("web/there", "yes")
    clock = Clock()
    client = TwistedClient(reactor, backend.address)
    gateway = Gateway(clock, Executor(clock, client, TIMEOUT_SECONDS), (b"web/",), None)
    yield gateway
    gateway.bus.disconnect_all()
    await client.close()


async def let_commands_run(gateway):
    """Make more round trips to the store than any publisher of these tests needs."""
    for _ in range(10):
        await gateway.executor.store.put("elsewhere", "")


async def check_delivery(gateway, start_watch, subscriber, publisher):
    await let_commands_run(gateway)
    start_watch()
    publisher.send(["echo", "done"])
    assert (await publisher.read_until(b"done")).endswith(b":1\r\n$4\r\ndone\r\n")
    publisher.send(["publish", "c", "last"])
    assert (await subscriber.read_until(b"last")).count(b"first") == 1


@pytest.mark.parametrize("way", PUBLISHING)
@ensureDeferred
async def test_every_way_to_publish_reaches_the_first_subscriber(quiet, start_watch, way):
    await check_delivery(quiet, start_watch, Client(quiet, SUBSCRIBE), Client(quiet, *PUBLISHING[way]))


@pytest.mark.parametrize("way", SUBSCRIBING)
@ensureDeferred
async def test_every_way_to_subscribe_gets_the_next_message(quiet, start_watch, way):
    subscriber = Client(quiet, *SUBSCRIBING[way])
    quiet.reactor.advance(1)  # The subscriber's time slice ends while it waits.
    await check_delivery(quiet, start_watch, subscriber, Client(quiet, PUBLISH))


@ensureDeferred
async def test_the_second_subscriber_gets_the_message_if_the_first_one_leaves(quiet, start_watch):
    first = Client(quiet, SUBSCRIBE)
    second = Client(quiet, SUBSCRIBE)
    publisher = Client(quiet, PUBLISH)
    first.connection.connectionLost()
    await check_delivery(quiet, start_watch, second, publisher)


@pytest.mark.parametrize("event", ["leaves", "times out", "is disconnected"])
@ensureDeferred
async def test_a_publisher_continues_when_no_subscriber_waits_any_more(quiet, event):
    subscriber = Client(quiet, SUBSCRIBE)
    quiet.reactor.advance(1)
    publisher = Client(quiet, PUBLISH)
    await let_commands_run(quiet)
    if event == "leaves":
        subscriber.connection.connectionLost()
    elif event == "times out":
        quiet.reactor.advance(TIMEOUT_SECONDS - 1)
    else:
        quiet.bus.disconnect_all()
    assert await publisher.read_until(b"\r\n") == b":0\r\n"


@pytest.mark.parametrize("has_later_subscriber", [False, True])
@pytest.mark.parametrize("way", PUBLISHING)
@ensureDeferred
async def test_the_wait_counts_towards_the_timeout_of_the_publisher(quiet, way, has_later_subscriber):
    Client(quiet, SUBSCRIBE)
    quiet.reactor.advance(1)
    publisher = Client(quiet, *PUBLISHING[way])
    await let_commands_run(quiet)
    quiet.reactor.advance(1)
    if has_later_subscriber:
        Client(quiet, SUBSCRIBE)
    quiet.reactor.pump([1] * (TIMEOUT_SECONDS - 1))  # No reply of the store is read meanwhile.
    assert b"-TIMEOUT" in publisher.value()
    assert not quiet.bus._publishers


@ensureDeferred
async def test_a_script_that_publishes_nothing_does_not_wait(quiet):
    Client(quiet, SUBSCRIBE)
    script = "if not redis.call('get', 'there') then redis.call('publish', 'c', 1) end return redis.call('incr', 'n')"
    assert await Client(quiet, ["eval", script, 0]).read_until(b"\r\n") == b":1\r\n"
