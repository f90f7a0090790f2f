"""What a comparison with Redis cannot show: the stored data, other clients, limits, and the documented deviations."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
import pytest

from madkv.errors import OutOfSpace
from madkv.gateway.commands.keys import Glob
from madkv.gateway.factory import Gateway
from madkv.gateway.keyspace import PAGE_REQUESTS
from madkv.gateway.limits import BUFFER_BYTES_MAX, CURSORS_MAX
from madkv.limits import EXPIRY_SECONDS_MAX, MIB, SCAN_PAGE_BYTES, VALUE_BYTES_MAX
from madkv.wire.codec import take_page
from tests.client.proxy import Fate, Proxy
from tests.gateway.programs import patient
from tests.waiting import wait_until
from tools.harness.gateway import ErrorReply, RespClient, request, running_gateway

ABORTED = ("*", None)


@pytest.fixture
def other(gateway):
    with RespClient(gateway.port) as client:
        yield client


# --- Data -------------------------------------------------------------------------------------------------------------


def test_native_clients_share_strings_counters_and_ttls(call, store):
    assert call("set", "job/7", "ada", "nx", "px", 3_000_000) == "OK"
    assert store.get("web/job/7") == b"ada" and 2000 < store.seconds_left("web/job/7") <= 3000
    store.add("web/visits", 41, seconds=5000)
    assert call("incr", "visits") == 42 and 4000 < call("ttl", "visits") <= 5000


def test_the_stored_format_is_the_documented_one(call, store):
    stored = {
        b"web/h": b"\xffmadkv:hash\n\0\0\0\1f\0\0\0\2vv",
        b"web/l": b"\xffmadkv:list\n\0\0\0\1b\0\0\0\0",
        b"web/m": b"\xffmadkv:string\n\0\0\0\x08\xffmadkv:x",
        b"web/s": b"\xffmadkv:set\n\0\0\0\1a",
        b"web/z": b"\xffmadkv:zset\n\0\0\0\1b\0\0\0\4-inf\0\0\0\1a\0\0\0\x031.5",
    }
    call.pipeline([["hset", "h", "f", "vv"], ["rpush", "l", "b", ""], ["sadd", "s", "a"], ["set", "m", b"\xffmadkv:x"]])
    call("zadd", "z", "1.5", "a", "-inf", "b")
    assert dict(store.scan()) == stored
    assert call("get", "m") == b"\xffmadkv:x"


@pytest.mark.parametrize(
    ("tail", "command"),
    [
        *((b"other\n", "get"), (b"string\n", "get"), (b"hash\n\0\0\0\1f", "hlen"), (b"list\n\0\0\0\2a", "llen")),
        *((b"set\n\0\0", "scard"), (b"zset\n\0\0\0\1a\0\0\0\3nan", "zcard")),
    ],
)
def test_a_malformed_value_gives_an_error_and_can_be_deleted(call, store, tail, command):
    store.put("web/k", b"\xffmadkv:" + tail)
    assert "the stored value is malformed" in call(command, "k").text
    assert call("del", "k") == 1


def test_commands_stay_within_their_database(call, store):
    outside = {b"web": b"1", b"web.": b"2", b"web0": b"3", b"zzz": b"4"}
    store.put_many({**outside, b"other/k": b"5", b"web/": b"6", b"web/" + b"\xff" * 507: b"7"})
    keys = [b"", b"\xff" * 507]
    assert call.pipeline([["keys", "*"], ["dbsize"], ["scan", 0], ["keys", "*"]]) == [keys, 2, [b"0", keys], keys]
    assert call("flushdb") == "OK" and dict(store.scan()) == {**outside, b"other/k": b"5"}
    assert call("flushall") == "OK" and dict(store.scan()) == outside


def test_a_client_that_ignores_a_failed_select_does_not_reach_the_previous_database(call, store):
    store.put("web/session", "ada")
    handshake = call.pipeline([["select", 2], ["client", "setname", "cache"], ["ping"], ["info", "nonsense"]])
    assert handshake[1:] == ["OK", "PONG", b""]
    commands = [["flushdb"], ["get", "session"], ["eval", "return 1", 0], ["multi"], ["del", "session"], ["exec"]]
    for reply in [handshake[0], *call.pipeline(commands)]:
        assert isinstance(reply, ErrorReply) and "DB index is out of range" in reply.text and "--prefix" in reply.text
    assert call.pipeline([["select", 0], ["get", "session"]]) == ["OK", b"ada"]


def test_a_key_expires_after_a_ttl_of_milliseconds(call):
    assert call.pipeline([["psetex", "a", 1, "v"], ["sadd", "b", "v"], ["pexpire", "b", 20]]) == ["OK", 1, 1]
    wait_until(lambda: call("exists", "a", "b") == 0)


def test_a_ttl_above_ten_years_becomes_ten_years(call):
    for words in (["set", "k", "v", "ex", 10**10], ["expire", "k", 10**10], ["set", "n", "v", "nx", "ex", 10**10]):
        call(*words)
        assert EXPIRY_SECONDS_MAX - 1000 < call("ttl", words[1]) <= EXPIRY_SECONDS_MAX


@pytest.mark.parametrize("words", ["expire k 100", "pexpireat k 1", "persist k", "getex k ex 9", "rename k n"])
def test_the_expiry_of_a_native_lock_cannot_be_changed(call, store, words):
    with store.lease(60) as lease:
        lease.put("web/k", "holder")
        script = ["eval", "return redis.call(unpack(ARGV))", 0, *words.split()]
        for reply in (call(*words.split()), call(*script)):
            assert "attached to a lease or lock" in reply.text
        assert (call("ttl", "k"), call("append", "k", "!")) == (-1, 7)
        assert store.key_info("web/k").is_leased


# --- Many keys --------------------------------------------------------------------------------------------------------


def test_scan_keys_dbsize_and_flushdb_work_beyond_one_page_and_one_transaction(call, store):
    keys = sorted(b"k%d" % number for number in range(2100))
    store.put_many({b"web/" + key: bytes(5000) for key in keys})
    found, cursor = [], b"0"
    while not found or cursor != b"0":
        cursor, page = call("scan", cursor, "match", "k*", "count", 400)
        assert int(cursor) < 2**53
        found += page
    assert found == keys
    assert call.pipeline([["keys", "k*"], ["ping"], ["dbsize"], ["flushdb"]]) == [keys, "PONG", 2100, "OK"]
    assert store.scan() == []


@pytest.mark.gate
def test_only_scan_with_a_type_transfers_values_and_large_ones_shorten_a_page(backend, store, tmp_path):
    keys, values = sorted(b"k%d" % number for number in range(40)), []
    store.put_many({b"web/" + key: bytes(SCAN_PAGE_BYTES) for key in keys})

    def note_values(direction, box):
        if b"pairs" in box:
            values.extend(value for _, value in take_page(box)[0])
        return Fate.PASS

    with (
        Proxy(backend.host, backend.port, note_values) as proxy,
        running_gateway(proxy.address, tmp_path / "log", "--prefix", "web/", program=patient()) as gateway,
        RespClient(gateway.port) as call,
    ):
        assert call.pipeline([["keys", "*"], ["dbsize"]]) == [keys, 40]
        assert call("scan", 0)[1] == keys[: PAGE_REQUESTS - 1]
        assert set(values) == {b""}
        assert call("scan", 0, "type", "string", "count", 1)[1] == keys[:1] and values[-1]


def test_only_the_latest_cursors_are_known(call):
    call("mset", "a", 1, "b", 2)
    cursors = [cursor for cursor, _ in call.pipeline([["scan", 0, "count", 1]] * (CURSORS_MAX + 1))]
    assert call.pipeline([["scan", cursor] for cursor in cursors[:2]]) == [("ERR invalid cursor",), [b"0", [b"b"]]]


@pytest.mark.gate
def test_a_long_scan_does_not_displace_the_cursor_of_a_slow_one(call, other, store):
    store.put_many({b"web/%04d" % number: b"" for number in range(CURSORS_MAX + 2)})
    slow, _ = other("scan", 0, "count", 1)
    cursors = [call("scan", 0, "count", 1)[0]]
    while cursors[-1] != b"0":
        cursors.append(call("scan", cursors[-1], "count", 1)[0])
    assert other("scan", slow, "count", 1)[1:] == [[b"0001"]]
    assert call("scan", cursors[-2]) == [b"0", [b"%04d" % (CURSORS_MAX + 1)]], "a client may send a SCAN again"
    assert call("scan", cursors[0]) == ("ERR invalid cursor",), "used cursors are limited too"


def test_a_pattern_with_many_stars_does_not_backtrack():
    assert not Glob(b"a*" * 200 + b"b").matches(b"a" * 500)


def test_spop_draws_every_member_once_and_in_varying_order(call):
    members = [b"%d" % number for number in range(50)]
    call("sadd", "s", *members)
    popped = call("spop", "s", 25) + [call("spop", "s") for _ in range(25)]
    assert sorted(popped, key=int) == members and popped not in (members, members[::-1])


# --- Transactions -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("change", ["set k B", "del k", "expire k 9000"])
def test_exec_fails_after_another_client_changed_a_watched_key(call, other, change):
    call.pipeline([["set", "k", "A"], ["watch", "k"]])
    other(*change.split())
    assert call.pipeline([["multi"], ["set", "result", 1], ["exec"], ["exists", "result"]])[2:] == [ABORTED, 0]


@pytest.mark.parametrize("read", ["get k", "mget k k", "keys *", "scan 0", "watch j"])
def test_exec_fails_if_a_command_ran_while_a_watched_key_briefly_differed(call, other, read):
    call.pipeline([["set", "k", "A"], ["watch", "k"]])
    other("set", "k", "B")
    call(*read.split())
    other("set", "k", "A")
    assert call.pipeline([["multi"], ["exec"]]) == ["OK", ABORTED]


def test_exec_fails_if_its_watch_failed(call):
    refusal, *replies = call.pipeline([["watch", "k", "long" * 2000], ["multi"], ["incr", "k"], ["exec"], ["get", "k"]])
    assert "a key has at most" in refusal.text and replies[2:] == [ABORTED, None]


def test_concurrent_pipelines_lose_no_update(gateway, call):
    def work(_):
        with RespClient(gateway.port) as client:
            rounds = [client.pipeline([["incr", "n"], ["hincrby", "h", "n", 1]] * 3) for _ in range(10)]
            return [reply for replies in rounds for reply in replies[::2]]

    with ThreadPoolExecutor(6) as threads:
        counts = list(threads.map(work, range(6)))
    assert all(each == sorted(each) for each in counts)
    assert sorted(count for each in counts for count in each) == list(range(1, 181))
    assert call("hget", "h", "n") == b"180"


@pytest.mark.parametrize("name", ["scan 0", "dbsize", "flushdb", "flushall"])
def test_multi_and_scripts_refuse_commands_that_page(call, name):
    replies = call.pipeline([["multi"], ["set", "k", 1], name.split(), ["exec"], ["exists", "k"]])
    assert name.split()[0].upper() in replies[2].text and replies[3].text.startswith("EXECABORT") and replies[4] == 0
    assert "not allowed from script" in call("eval", "return redis.call(unpack(ARGV))", 0, *name.split()).text


@pytest.mark.parametrize("words", ["blpop l 0", "spublish c m", "client list", "script kill", "expire k 1 soon"])
def test_an_unsupported_command_or_option_is_refused_by_name(call, words):
    name = {"blpop": "blpop", "spublish": "spublish"}.get(words.split()[0], words.split()[-1])
    refusal, pong = call.pipeline([words.split(), ["ping"]])
    assert name in refusal.text.lower() and pong == "PONG"


# --- Limits -----------------------------------------------------------------------------------------------------------


def test_a_refused_command_does_not_affect_its_neighbours_in_a_pipeline(call):
    large, too_large = bytes(VALUE_BYTES_MAX), bytes(VALUE_BYTES_MAX + 1)
    commands = [
        ["incr", "n"],
        ["get", "k" * 4097],
        ["setrange", "s", 10**8, "x"],
        ["incr", "n"],
        ["set", "v", too_large],
    ]
    replies = call.pipeline([*commands, ["set", "v", large], ["append", "v", "x"], ["sadd", "t", large], ["get", "v"]])
    assert [reply for reply in replies if not isinstance(reply, ErrorReply)] == [1, 2, "OK", large]
    assert replies[1].text == "REFUSED a key has at most 4,096 bytes; this one has 4,097"
    assert all("at most 1,048,576 bytes" in replies[at].text for at in (2, 4, 6, 7))


def test_a_multi_that_writes_too_much_writes_nothing(call, store):
    replies = call.pipeline([["multi"], *(["set", key, bytes(400_000)] for key in "abc"), ["exec"]])
    assert "writes at most 1,048,576 bytes" in replies[-1].text and store.scan() == []


def test_a_reply_that_is_too_large_is_refused_before_the_commit(call):
    call("set", "v", bytes(MIB))
    assert "a reply has at most" in call("mget", *["v"] * 100_000).text
    assert "a reply has at most" in call.pipeline([["multi"], ["incr", "n"], *[["get", "v"]] * 17, ["exec"]])[-1].text
    assert call.pipeline([["get", "n"], *[["get", "v"]] * 17]) == [None, *[bytes(MIB)] * 17]


def test_a_request_or_multi_beyond_the_buffer_is_refused_and_the_connection_stays(call):
    refusal, pong = call.pipeline([["set", "k", bytes(BUFFER_BYTES_MAX), "nx"], ["ping"]])
    assert "a request has at most" in refusal.text and pong == "PONG"
    *_, refusal, aborted = call.pipeline([["multi"], *[["echo", bytes(MIB)]] * 16, ["exec"]])
    assert "a MULTI have at most" in refusal.text and aborted.text.startswith("EXECABORT")


def test_a_client_that_does_not_read_is_paused_and_later_gets_all_replies(gateway, call, other):
    process, data, sent = psutil.Process(gateway.pid), request("echo", bytes(100_000)), 0
    before = process.memory_info().rss
    call.socket.settimeout(1)
    with suppress(TimeoutError):
        while sent < 20 * BUFFER_BYTES_MAX:
            sent += call.socket.send(data[sent % len(data) :])
    assert sent < 10 * BUFFER_BYTES_MAX and process.memory_info().rss - before < 6 * BUFFER_BYTES_MAX
    assert other("ping") == "PONG"
    call.socket.settimeout(60)
    assert all(len(call.read()) == 100_000 for _ in range(sent // len(data)))


@pytest.mark.parametrize("data", [b"POST / HTTP/1.1\r\n", b"SET k v\r\n", b"*1\r\n$4\r\nPINGxx", b"*" + b"1" * 70_000])
def test_a_malformed_request_closes_only_its_connection_after_the_earlier_replies(call, other, data):
    call.socket.sendall(request("incr", "n") + data)
    assert call.read() == 1 and call.read().text.startswith("ERR Protocol error: ")
    with pytest.raises(ConnectionError):
        call.read()
    assert other("get", "n") == b"1"


def test_nothing_runs_after_quit(call, other):
    call.socket.sendall(request("incr", "n") + request("quit") + request("incr", "n"))
    assert [call.read(), call.read()] == [1, "OK"]
    with pytest.raises(ConnectionError):
        call.read()
    assert other("get", "n") == b"1"


def test_the_waiting_commands_of_a_client_that_disconnects_are_dropped(backend, call, other):
    assert (call("get", "started"), other("ping")) == (None, "PONG")
    backend.signal(signal.SIGSTOP)
    try:
        call.socket.sendall(request("incr", "started") + request("select", 0) + request("incr", "waiting"))
        call.close()
        for _ in range(3):  # each takes an iteration of the gateway's reactor, which also reads the other connection
            other("ping")
    finally:
        backend.signal(signal.SIGCONT)
    wait_until(lambda: other("get", "started") == b"1")
    assert other("incr", "waiting") == 1


def test_a_store_that_is_out_of_disk_is_reported_as_oom():
    assert Gateway(None, None, (b"web/",), None).reply_for(OutOfSpace("no room")) == b"-OOM no room\r\n"


def test_info_has_the_fields_that_clients_check(call):
    lines = set(call("info").decode().split("\r\n"))
    assert lines >= {"redis_version:7.0.0", "loading:0", "role:master", "cluster_enabled:0", "arch_bits:64"}
    assert call("info", "REPLICATION") == b"# Replication\r\nrole:master\r\n"
    assert abs(int(call("time")[0]) - time.time()) < 1000
