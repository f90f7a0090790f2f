"""Commands that share a transaction, or run again in it, behave as if each ran alone and once."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from madkv.gateway.connection import timed_out
from tests.gateway.programs import patient
from tools.harness.gateway import RespClient, request, running_gateway

NOW = "local time = redis.call('time') local now = time[1] * 1e6 + time[2] "
SPIN_MS = NOW + "repeat time = redis.call('time') until time[1] * 1e6 + time[2] >= now + 1000 * ARGV[1]"


def test_time_advances_within_a_pipeline_a_multi_and_a_script(call):
    twice = ["eval", "redis.call('incr', KEYS[1]) return {redis.call('time'), redis.call('time')}", 1, "n"]
    first, second, *_, (third, fourth) = call.pipeline([["time"], twice, ["multi"], twice, ["time"], ["exec"]])
    times = [(int(seconds), int(micros)) for seconds, micros in (first, *second, *third, fourth)]
    assert times == sorted(set(times))


def test_a_ttl_counts_from_its_own_command_and_an_expiry_time_reads_back_the_same(call):
    at = (int(call("time")[0]) + 1000) * 1000
    writes = [["set", "a", 1, "px", 500_000], ["set", "b", 1, "pxat", at]]
    later = [["set", "c", 1, "px", 500_000], ["pttl", "a"], *(["pexpiretime", key] for key in "abc")]
    *_, left_ms, a, b, c = call.pipeline([["multi"], *writes, ["eval", SPIN_MS, 0, 5], *later, ["exec"]])[-1]
    assert left_ms <= 499_995 and c >= a + 5 and b == at


def test_a_seed_affects_neither_later_scripts_nor_commands(call):
    call("sadd", "s", *range(1000))
    seeding = ["eval", "math.randomseed(1) return {math.random(1e9), redis.call('srandmember', 's')}", 0]
    replies = call.pipeline([seeding, ["eval", "return math.random(1e9)", 0], ["srandmember", "s"]] * 10)
    seeded, members = zip(*replies[::3], strict=True)
    assert len(set(seeded)) == 1 and all(len(set(each)) > 1 for each in (members, replies[1::3], replies[2::3]))


def test_each_script_of_a_batch_can_derive_keys_from_time_and_chance(call, store):
    call("set", "exists", 1)
    script = NOW + "return redis.call('incr', now % 1e9 .. '/' .. math.random()) + redis.call('get', 'exists')"
    assert call.pipeline([["eval", script, 0]] * 20) == [2] * 20 and len(store.scan()) == 21


@pytest.mark.gate
def test_a_batch_that_has_timed_out_is_dropped_from_its_transaction(backend, store, tmp_path):
    """The second batch waits for half of its time, so its transaction outlives it. It must not commit later."""
    with ExitStack() as stack:
        server = stack.enter_context(running_gateway(backend.address, tmp_path / "log", "--prefix=web/", "--timeout=4"))
        first, second = (stack.enter_context(RespClient(server.port)) for _ in range(2))
        backend.signal(signal.SIGSTOP)
        try:
            first.socket.sendall(request("sadd", "s", "first"))
            time.sleep(2)
            assert second("sadd", "s", "second") == first.read() == (timed_out(4),)
        finally:
            backend.signal(signal.SIGCONT)
        assert second.pipeline([["sadd", "s", "third"], ["smembers", "s"]]) == [1, [b"third"]]


@pytest.mark.slow
def test_a_pipeline_of_slow_scripts_is_split_so_that_it_does_not_time_out(gateway, call):
    """In one transaction, no other client could see the counter before the last script."""
    slow = request("eval", "redis.call('incr', KEYS[1]) for i = 1, 2e6 do end", 1, "n")
    with RespClient(gateway.port) as other:
        call.socket.sendall(slow * 100)
        while (seen := other("get", "n")) is None:
            pass
    assert int(seen) < 100 and [call.read() for _ in range(100)] == [None] * 100


# --- Scripts from concurrent connections, on Redis and on two gateways ------------------------------------------------

CONNECTIONS, ROUNDS, PIPELINED = 12, 10, 5
SLIDING_WINDOW = """if redis.call('zcard', KEYS[1]) >= 100 then return 0 end
redis.call('zadd', KEYS[1], 0, string.format('%d', now)) return 1"""
RANDOM_MEMBERS = "return redis.call('sadd', KEYS[1], math.random() .. math.random())"
TIME_IS_ORDERED = """local last = tonumber(redis.call('get', KEYS[1]) or 0)
redis.call('set', KEYS[1], string.format('%d', now)) return now > last and 1 or 0"""
TIME_IS_ORDERED_BEHIND_A_LINK = """KEYS[1] = redis.call('get', KEYS[1]) or 'target'
redis.call('set', 'shared', 'target') """
TWO_LIMITS = """local user, site = redis.call('get', KEYS[2]) or 0, redis.call('get', KEYS[1]) or 0
if user + 0 >= 30 or site + 0 >= 350 then return 0 end
redis.call('incr', KEYS[2]) return redis.call('incr', KEYS[1])"""
JSON_LOG = """local log = cjson.decode(redis.call('get', KEYS[1]) or '[]')
log[#log % 7 + 1] = (log[1] or 0) + 1 redis.call('set', KEYS[1], cjson.encode(log)) return cjson.encode(log)"""


@pytest.fixture(scope="module")
def second_gateway(backend, tmp_path_factory):
    log = tmp_path_factory.mktemp("second") / "gateway.log"
    with running_gateway(backend.address, log, "--prefix=web/", program=patient()) as server:
        yield server


def sorted_replies(servers, script):
    def work(number):
        with RespClient(servers[number % len(servers)].port) as client:
            commands = [["eval", script, 2, "shared", f"own{number}"]] * PIPELINED
            return [reply for _ in range(ROUNDS) for reply in client.pipeline(commands)]

    with ThreadPoolExecutor(CONNECTIONS) as threads:
        return sorted([reply for replies in threads.map(work, range(CONNECTIONS)) for reply in replies], key=repr)


@pytest.mark.gate
@pytest.mark.parametrize(
    "script",
    [
        pytest.param(NOW + SLIDING_WINDOW, id="sliding window"),
        pytest.param(RANDOM_MEMBERS, id="random members"),
        pytest.param(NOW + TIME_IS_ORDERED, id="time is ordered"),
        pytest.param(NOW + TIME_IS_ORDERED_BEHIND_A_LINK + TIME_IS_ORDERED, id="time is ordered behind a link"),
        pytest.param(TWO_LIMITS, id="two limits"),
        pytest.param(JSON_LOG, id="json"),
    ],
)
def test_scripts_from_concurrent_connections_match_redis(redis, redis_call, gateway, second_gateway, store, script):
    """The replies of these scripts, taken together, are the same in every serial order."""
    assert sorted_replies([gateway, second_gateway], script) == sorted_replies([redis], script)
