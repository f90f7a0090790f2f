"""Publish and subscribe: messages arrive in order and at most once, or the subscriber is disconnected."""

import json
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from madkv.gateway.bus import MESSAGES
from madkv.gateway.limits import PATTERN_BYTES_MAX, UNREAD_BYTES_MAX
from madkv.limits import VALUE_BYTES_MAX
from madkv.pki.authority import files, words
from madkv.status import query
from tests.gateway.programs import patient
from tests.gateway.running import gateway_words, serving
from tests.machine.rebuilding import three_machines
from tests.processes import StoreProcess, madkv
from tests.waiting import wait_until
from tools.harness.gateway import RespClient, running_gateway

PREFIX = b"web/" + MESSAGES


def subscribed(port, channel="c"):
    client = RespClient(port)
    assert client("subscribe", channel)[::2] == [b"subscribe", 1]
    return client


def messages(client, count):
    return [client.read()[-1] for _ in range(count)]


def until_closed(client, last=None):
    found = []
    with suppress(ConnectionError):
        while found[-1:] != [last]:
            found.append(client.read()[-1])
    return found


@pytest.fixture
def subscriber(gateway, store):
    with subscribed(gateway.port) as client:
        yield client


def test_messages_of_pipelines_multis_and_scripts_arrive_in_order(call, subscriber):
    script = "redis.call('publish', 'c', 3) redis.call('incr', 'n') return redis.call('publish', 'c', 4)"
    multi = [["multi"], ["publish", "c", 2], ["eval", script, 0], ["exec"]]
    assert call("publish", "c", 0) == 1
    call.pipeline([["publish", "c", 1], *multi, ["select", 1], *(["publish", "c", n] for n in range(5, 300))])
    assert messages(subscriber, 300) == [b"%d" % n for n in range(300)]


def test_a_transaction_that_fails_publishes_nothing(call, subscriber):
    assert call.pipeline([["multi"], ["publish", "c", 1], ["get", "k" * 9000], ["exec"]])[-1].text.startswith("REFUSED")
    assert call.pipeline([["watch", "k"], ["set", "k", 1], ["multi"], ["publish", "c", 2], ["exec"]])[-1] == ("*", None)
    call("publish", "c", "last")
    assert messages(subscriber, 1) == [b"last"]


def test_messages_are_not_keys(call):
    replies = call.pipeline([["publish", "c", 1], ["keys", "*"], ["dbsize"], ["keys", "*"], ["scan", 0]])
    assert replies == [0, [], 0, [], [b"0", []]]


def test_neither_a_changed_ttl_nor_a_foreign_value_is_delivered(call, store, subscriber):
    call("publish", "c", 1)
    for key, _ in store.scan(prefix=PREFIX):
        store.expire(key, 60)
    store.put_many({PREFIX + b"a": b"text", PREFIX + b"b": b"\xffmadkv:list\n\xff"})
    call("publish", "c", 2)
    assert messages(subscriber, 2) == [b"1", b"2"]


def test_the_longest_messages_arrive_and_a_longer_one_is_refused(call, subscriber):
    assert "publishes and writes at most" in call("publish", "c", bytes(VALUE_BYTES_MAX)).text
    assert call("publish", "c", longest := bytes(VALUE_BYTES_MAX - 100)) == 1
    assert messages(subscriber, 1) == [longest]
    assert call("psubscribe", "*" * (PATTERN_BYTES_MAX + 1)).text.startswith("REFUSED") and call("ping") == "PONG"


def test_a_subscriber_of_resp2_cannot_take_the_fast_path(subscriber):
    assert subscriber("get", "k").text.startswith("ERR Can't execute 'get'")
    assert subscriber("reset") == "RESET" and subscriber("get", "k") is None


def test_a_closed_connection_leaves_no_subscription(call, gateway):
    with subscribed(gateway.port) as client:
        client("psubscribe", "*")
        assert b"pubsub_channels:1\r\npubsub_patterns:1\r\n" in call("info", "stats")
    wait_until(lambda: call.pipeline([["pubsub", "channels"], ["pubsub", "numpat"]]) == [[], 0])


@pytest.mark.gate
def test_connections_that_share_a_transaction_publish_in_the_order_of_their_effects(gateway, subscriber):
    def publish(_):
        with RespClient(gateway.port) as call:
            for _ in range(50):
                call("eval", "redis.call('publish', 'c', redis.call('incr', KEYS[1]))", 1, "n")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(publish, range(8)))
    assert messages(subscriber, 400) == [b"%d" % n for n in range(1, 401)]


@pytest.mark.gate
def test_only_the_subscriber_that_does_not_read_is_disconnected(gateway, gateway_log, call, subscriber):
    """The concurrent large messages must also fit into the store's watch history."""

    def publish(_):
        with RespClient(gateway.port) as call:
            call("publish", "c", message)

    message, rounds = bytes(VALUE_BYTES_MAX - 100), UNREAD_BYTES_MAX // VALUE_BYTES_MAX
    with subscribed(gateway.port) as idle, ThreadPoolExecutor(4) as pool:
        for _ in range(rounds):
            running = pool.map(publish, range(4))
            assert messages(subscriber, 4) == [message] * 4
            list(running)
        assert call("pubsub", "numsub", "c") == [b"c", 1] and len(until_closed(idle)) < 4 * rounds
    wait_until(lambda: "disconnected a subscriber that does not read" in gateway_log.read_text())


@pytest.mark.gate
def test_an_outage_disconnects_subscribers_and_the_next_subscribe_works(backend, store, tmp_path):
    program = patient("limits.WATCH_SILENCE_SECONDS_MAX = 3")
    with running_gateway(backend.address, tmp_path / "log", "--prefix=web/", "--timeout=3", program=program) as server:
        with subscribed(server.port) as first, RespClient(server.port) as second:
            backend.signal(signal.SIGSTOP)
            try:
                assert until_closed(first) == []
                with pytest.raises(ConnectionError):  # After an error reply, clients would not subscribe again.
                    second("subscribe", "c")
            finally:
                backend.signal(signal.SIGCONT)
        with RespClient(server.port) as call:
            wait_until(lambda: call("get", "k") is None)
            wait_until(lambda: "disconnected all subscribers" in (tmp_path / "log").read_text())
            with subscribed(server.port) as third:
                assert call("publish", "c", 1) == 1 and messages(third, 1) == [b"1"]
    assert "disconnected all subscribers" in (log := (tmp_path / "log").read_text()) and "Traceback" not in log


@pytest.mark.gate
def test_messages_need_the_rights_to_the_first_prefix(tmp_path):
    with StoreProcess(tmp_path / "store", "--secure") as store:
        invitation = madkv("invite", "web", "--write", "web/own/", "--dir", tmp_path / "store")
        assert madkv(*invitation.stdout.split()[1:], "--dir", tmp_path / "web").returncode == 0
        (tmp_path / "password").write_text("open sesame")
        given = "--prefix=web/", "--password-file", tmp_path / "password", *words(files(tmp_path / "web", "client"))
        with (
            running_gateway(store.address, tmp_path / "log", *given, program=patient()) as gateway,
            RespClient(gateway.port) as call,
        ):
            assert call("auth", "open sesame") == "OK"
            for command in ["subscribe", "c"], ["publish", "c", 1], ["psubscribe", "*"], ["set", "k", 1]:
                assert call(*command).text.startswith("NOPERM")
            wait_until(lambda: "SET 'k' failed: NOPERM" in (tmp_path / "log").read_text())
    assert "PUBLISH 'c' failed: NOPERM" in (tmp_path / "log").read_text()


@pytest.mark.slow
def test_subscribers_of_two_gateways_miss_nothing_unnoticed_in_a_split_and_a_failover(tmp_path):
    with three_machines(tmp_path) as store, ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        gateways = [running_gateway(store.address, tmp_path / log, "--prefix=web/", program=patient()) for log in "ab"]
        ports = [stack.enter_context(each).port for each in gateways]
        call = stack.enter_context(RespClient(ports[0]))

        def publish_during(event, other=("incr", "a")):
            """Return for each gateway whether its subscriber got all messages, rather than only the first ones."""
            clients = [stack.enter_context(subscribed(port)) for port in ports]
            reading = [pool.submit(until_closed, each, b"last") for each in clients]
            happening, sent, left = None, [], 20
            while left:
                sent += (numbers := [b"%d" % n for n in range(len(sent), len(sent) + 2)])
                # After the split, the MULTI spans both partitions.
                multi = [["multi"], other, ["publish", "c", numbers[0]], ["exec"]]
                assert type(call.pipeline(multi)[-1]) is list and type(call("publish", "c", numbers[1])) is int
                happening = happening or pool.submit(event)
                left -= happening.done()
                time.sleep(0.01)  # Paces the publisher while the event lasts.
            happening.result()
            call("publish", "c", "last")
            received, sent = [each.result() for each in reading], [*sent, b"last"]
            assert all(each == sent[: len(each)] for each in received)
            for client in clients:
                client.close()
            return [each == sent for each in received]

        def split():
            assert madkv("split", "web/m", "--yes", "--address", store.address).returncode == 0

        def kill_leader():
            facts = json.loads(madkv("status", "--json", "--address", store.address).stdout)
            leader = next(
                each["leader"] for each in facts["nodes"] if each["node"].startswith("s1.") and each["leader"]
            )
            store.signal(int(leader[-1]), signal.SIGKILL)

        assert publish_during(split) == [False, False]
        assert publish_during(lambda: None) == [True, True]
        publish_during(kill_leader)
        assert publish_during(lambda: None) == [True, True]
    assert not any("Traceback" in (tmp_path / log).read_text() for log in "ab")


@pytest.mark.gate
def test_the_watch_ends_with_the_last_subscription_and_at_shutdown(backend, store):
    def watches():
        return query.ask_status(backend.address)["watches"]

    with serving([*patient(), *gateway_words(backend.address)]) as (process, port):
        with subscribed(port) as client:
            wait_until(lambda: watches() == 1)
            client("unsubscribe")
            wait_until(lambda: watches() == 0)
            assert client("subscribe", "c")[-1] == 1
            assert process.stop() == 0 and until_closed(client) == []
        assert "Traceback" not in process.output and "Unhandled" not in process.output
