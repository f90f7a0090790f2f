"""The gateway gives the same replies as a real `redis-server` of version 7.0."""

import os
import re
from contextlib import ExitStack
from random import Random

import pytest

from madkv.gateway import connection  # noqa: F401  (importing it registers all commands)
from madkv.gateway.commands.table import COMMANDS, Kind
from tests import SEED
from tests.gateway.programs import patient
from tests.gateway.random_commands import CONNECTION_TEMPLATES, TEMPLATES, TTL_STEP_SECONDS, WORDS, RandomCommands
from tests.processes import StoreProcess
from tools.harness.gateway import RespClient, running_gateway
from tools.harness.gateway import request as encoded

pytestmark = pytest.mark.slow

ROUNDS = int(os.environ.get("MADKV_GATEWAY_ROUNDS", "100"))
UNORDERED = {b"keys": 1, b"smembers": 1, b"hkeys": 1, b"hvals": 1, b"hgetall": 2}
UNORDERED |= {b"sinter": 1, b"sunion": 1, b"sdiff": 1}
"""The commands whose order is unspecified, with the number of elements that belong together."""
UNORDERED_PAGES = {b"sscan": b"smembers", b"hscan": b"hgetall"}
TIMES = {b"ttl": 1, b"pttl": 1000, b"expiretime": 1, b"pexpiretime": 1000}
FORWARD = b"local reply = redis.%b(unpack(ARGV)) return reply"


@pytest.fixture(scope="module")
def partitioned_gateway(tmp_path_factory):
    root = tmp_path_factory.mktemp("partitions")
    with (
        StoreProcess(root / "store", "--splits", "web/c,web/m:2") as store,
        running_gateway(store.address, root / "log", "--prefix=web/", "--prefix=other/", program=patient()) as server,
    ):
        yield server


class Both:
    """Sends the same commands to an empty Redis and an empty gateway, and compares the replies."""

    def __init__(self, redis, gateway, protocol):
        self._stack = ExitStack()
        self.clients = [self._stack.enter_context(RespClient(server.port)) for server in (redis, gateway)]
        self._sent, self._queued = [], []
        for client in self.clients:
            assert client.pipeline([["hello", protocol], ["flushall"], ["script", "flush"]])[1:] == ["OK", "OK"]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._stack.close()

    def compare(self, *commands):
        commands = [[word.encode() if isinstance(word, str) else word for word in words] for words in commands]
        expected, found = (client.pipeline(commands) for client in self.clients)
        for words, theirs, ours in zip(commands, expected, found, strict=True):
            self._sent.append(words)
            if words == [b"exec"] and isinstance(theirs, list) and isinstance(ours, list):
                replies = zip(self._queued, theirs, ours, strict=True)
            else:
                replies = [(words, theirs, ours)]
            for each, their_reply, our_reply in replies:
                assert is_same(each, their_reply, our_reply), (
                    f"{each}: Redis replied {their_reply!r}, the gateway {our_reply!r}; before it: {self._sent[-12:]}"
                )
            if theirs == "QUEUED":
                self._queued.append(words)
            elif (words, theirs) == ([b"multi"], "OK"):
                self._queued = []


def is_same(words, theirs, ours):
    name = words[3] if words[0] == b"eval" and len(words) > 3 else words[0]
    if name in TIMES and type(theirs) is type(ours) is int and min(theirs, ours) > 0:
        return abs(theirs - ours) < TIMES[name] * TTL_STEP_SECONDS / 2
    if name in UNORDERED_PAGES and type(theirs) is type(ours) is list:
        return theirs[0] == ours[0] and is_same([UNORDERED_PAGES[name]], theirs[1], ours[1])
    if name in UNORDERED:
        return in_order(theirs, UNORDERED[name]) == in_order(ours, UNORDERED[name])
    return theirs == ours


def in_order(reply, step):
    if type(reply) is tuple:
        return reply[0], in_order(reply[1], step)
    return sorted(reply[at : at + step] for at in range(0, len(reply), step)) if isinstance(reply, list) else reply


@pytest.mark.gate
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("which", ["gateway", "partitioned_gateway"])
def test_random_commands_match_redis_alone_pipelined_in_multi_and_in_scripts(request, redis, which, protocol):
    commands = RandomCommands(f"{SEED} {which} {protocol}")
    draw = commands.random

    def some(most):
        return [commands.command() for _ in range(draw.randint(0, most))]

    with Both(redis, request.getfixturevalue(which), protocol) as both:
        for _ in range(ROUNDS):
            for words in some(8):
                both.compare(words)
            both.compare(*some(30), ["eval", FORWARD % draw.choice([b"call", b"pcall"]), "0", *commands.command()])
            watch = [["watch", *draw.sample("abchelt", 2)], *some(2)] if draw.random() < 0.3 else []
            others = [commands.command(CONNECTION_TEMPLATES)] if draw.random() < 0.2 else []
            block = [*watch, ["multi"], *some(4), *others, *some(2), [draw.choice(["exec"] * 9 + ["discard"])]]
            if draw.random() < 0.7:
                both.compare(*some(3), *block, *some(3))
            else:
                for words in block:
                    both.compare(words)
            if draw.random() < 0.03:
                both.compare(["flushdb"])


@pytest.mark.parametrize("which", ["gateway", "partitioned_gateway"])
def test_random_commands_on_long_keys_match_redis(request, redis, which, monkeypatch):
    for kind in "SKHTZL":
        monkeypatch.setitem(
            WORDS, kind, [key.ljust(4096 if at % 2 else 508, "-") for at, key in enumerate(WORDS[kind])]
        )
    commands = RandomCommands(f"{SEED} long {which}")
    with Both(redis, request.getfixturevalue(which), 2) as both:
        for _ in range(ROUNDS):
            some = [commands.command() for _ in range(20)]
            for words in some[:8]:
                both.compare(words)
            both.compare(*some[8:14], ["multi"], *some[14:19], ["exec"], ["eval", FORWARD % b"pcall", "0", *some[19]])


FILLING = {
    "h": ["hset H M V M I M V"],
    "s": ["sadd T M M M M"],
    "z": ["zadd Z I M F M I M", "zadd Z I M F M I M", "zadd lex 0 M 0 M 0 M", "sadd T M M M"],
    "l": ["rpush L M M M M M"],
}
"""The first letter of each type's commands, and the commands that fill its containers."""


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("letter", FILLING)
def test_commands_on_filled_containers_match_redis(redis, gateway, letter, protocol):
    """Among all commands, most of those for a container meet a missing key or another type."""
    commands = RandomCommands(f"{SEED} {letter} {protocol}")
    of_type = [each for each in TEMPLATES if re.match(r"\s*" + ("(l|rp)" if letter == "l" else letter), each)]
    templates = [each for each in of_type if not {"S", "K"} & set(each.split())]
    with Both(redis, gateway, protocol) as both:
        for _ in range(ROUNDS):
            filling = [commands.command(FILLING[letter]) for _ in range(4)]
            expiring = commands.command([f"expire {FILLING[letter][0].split()[1]} SECONDS"])
            both.compare(*filling, expiring, *(commands.command(templates) for _ in range(12)))
            both.compare(commands.command(templates))
            both.compare(*(["ttl", key] for key in "a b c e h l t w x* y z zz".split()))


@pytest.mark.gate
def test_every_command_on_keys_is_compared():
    """MEMORY USAGE has the store's sizes, and publishing has tests of its own."""
    kinds = Kind.READ, Kind.INSPECT, Kind.WRITE
    names = {each.name for each in COMMANDS.values() if each.kind in kinds and each.arity not in (1, -1)}
    assert names - {each.split()[0] for each in TEMPLATES} == {
        "memory|usage",
        "publish",
        "pubsub|channels",
        "pubsub|numsub",
        "pubsub|numpat",
    }


DIGEST = "63143b6f8007b98c53ca2149822777b3566f9241"
"""That of the script `return`."""
SEQUENCES = f"""
    exec; discard; multi; multi; watch a; exec extra; exec; multi; get; exec; multi; exec; multi; discard x; exec
    watch a; set a 1; multi; exec; multi; exec; watch a; set a 1; unwatch; multi; ping; exec; watch
    set a 1; watch a; flushdb; multi; exec; watch a; flushall; multi; exec; set a 1; watch a; watch a b; multi; exec
    watch a; select 1; set a 2; multi; get a; select 0; get a; exec; get a; watch a; expire a 9000; multi; exec
    watch a; set a 2; multi; discard; multi; exec; watch a; set a 3; multi; nonsense; exec; multi; exec
    select -1; select 99999999999; select; auth x; auth default x; auth someone x; auth a b c; auth
    hello 4; hello x; hello 3 auth; hello 3 auth a b; hello 2 setname; hello 2 nonsense; ping a; ping a b; time x
    client; client nonsense; client setname; client getname x; client setname é; client|getname; CLIENT SetName n
    function; function flush; function flush sync; function flush x; function flush sync x; function nonsense
    flushdb x; flushdb async; flushall sync; flushall sync x; dbsize x; scan; scan x; scan 0 count 0; scan 0 count x
    scan 0 match; scan 0 x y; set a 1; dbsize; scan 0; scan 0 type hash; scan 0 type STRING match a*; scan 0 match b
    script; script x; script exists; script load; script flush x; script flush async; script load return(; evalsha a x
    script load return; script exists {DIGEST} {DIGEST.upper()} a
    eval return x; eval return 1; eval return -1; eval return 0; multi; evalsha {DIGEST} 0
    script flush; evalsha {DIGEST} 0; script load return; info nonsense; exec
    sadd s 3 -1 20; smembers s; spop s 0; spop s -1; spop s 1 2; spop none 1; lpop none 1; lpop none 0; expire s 1 ab
    set n 9223372036854775807; incr n; decrby n -9223372036854775808; zadd z inf m; zincrby z -inf m; zincrby z nx m
"""


@pytest.mark.gate
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("is_pipelined", [False, True])
def test_connection_and_transaction_commands_match_redis(redis, gateway, protocol, is_pipelined):
    commands = [each.split() for line in SEQUENCES.strip().splitlines() for each in line.split(";")]
    commands = [words for words in commands if words[:2] != ["hello", "2" if protocol == 3 else "3"]]
    with Both(redis, gateway, protocol) as both:
        for batch in [commands] if is_pipelined else [[words] for words in commands]:
            both.compare(*batch)
        both.compare(["x" * 200, "y" * 100, "a\r\n\0b", "z" * 100, "more"])


SCRIPTS = [
    "return {KEYS[1], ARGV[1], #KEYS, #ARGV, _VERSION}",
    "return {1, 3.9, -3.9, '3.9', true, false, {}, {1, {2}}, nil, 5}",
    "return {{ok = 'a\\nb'}, {err = 'code'}, {err = '-two words'}, {err = ''}, {err = 1}, {ok = 'x', err = 'y'}}",
    "return {{double = 3.5}, {map = {a = 1}}, {set = {a = true}}, {big_number = '12'}}",
    "return {verbatim_string = {format = 'txt', string = 'text'}}",
    "return {type, setmetatable({}, {__index = function() return 1 end})}",
    "return {redis.error_reply('a'), redis.error_reply('A b'), redis.error_reply('-A b\\r\\n'), redis.error_reply('')}",
    "return {redis.error_reply(1), redis.status_reply(), redis.status_reply('FINE'), redis.replicate_commands()}",
    "return {redis.sha1hex(''), redis.sha1hex('a'), redis.sha1hex(1), redis.sha1hex({})}",
    "redis.call('set', KEYS[1], 0.1) redis.call('append', KEYS[1], 2^53) return redis.call('get', KEYS[1])",
    "return {redis.call('set', 'a', 1).ok, type(redis.call('get', 'none')), type(redis.call('incr', 'a'))}",
    "redis.call('zadd', 'z', 1.1, 'm') return {redis.call('zrange', 'z', 0, 1, 'withscores')}",
    "redis.call('set', 'kept', 1)\nredis.call('lpush', 'kept', 1)",
    "local k = 'kept'\nif not k then return redis.call('ping') end\nreturn redis.call('hlen', k)",
    "return {redis.pcall('llen', 'kept'), redis.pcall('get'), redis.pcall('nonsense'), redis.pcall(), redis.pcall({})}",
    "return {redis.pcall('multi'), redis.pcall('eval', 'return', 0), redis.pcall('get', true), redis.pcall('hello')}",
    "return {select(2, pcall(redis.call, 'nonsense')), select(2, pcall(error, 'x')), pcall(math.max, 1, 2)}",
    "math.randomseed(10) return {math.random(1000), tostring(math.random()), math.random(-5, 5)}",
    "return {string.format('%5.2f', 1 / 3), ('x'):rep(3), table.concat({1, 2}, ','), math.floor(-0.5), tostring(1e15)}",
    *(
        "return undefined",
        "global = 1",
        "\n\nerror('message')",
        "error({err = 'CODE text'})",
        "error()",
        "error('x', 0)",
    ),
    *("redis.call = nil", "math.pi = 3", "_G.x = 1", "rawset(_G, 'x', 1)", "setmetatable(_G, {})", "return redis.x"),
    *(
        "return (",
        "return nil + 1",
        "local function f() error('deep') end\nf()",
        "redis.call('nonsense')",
        "",
        "return",
    ),
    *(
        "redis.sha1hex()",
        "redis.log(1)",
        "redis.log('a', 'b')",
        "redis.log(9, 'b')",
        "redis.log(redis.LOG_DEBUG, 1, 2)",
    ),
    *(
        "math.random(0)",
        "math.random(3, 2)",
        "math.random(1, 2, 3)",
        "math.random('x')",
        "return os.time()",
        "loadfile()",
    ),
    *("#!lua\nreturn 1", "#!js\nreturn 1", "#!lua", "#!lua a=b\n", "#!lua flags=x\n", "#!lua flags=\nreturn 1"),
    "#!lua flags=no-writes,allow-oom\nredis.call('get', 'a')\nreturn redis.call('del', 'a')",
]


@pytest.mark.gate
@pytest.mark.parametrize("protocol", [2, 3])
def test_results_and_errors_of_scripts_match_redis(redis, gateway, protocol):
    with Both(redis, gateway, protocol) as both:
        for script in SCRIPTS:
            both.compare(["eval", script, "1", "key", "argument"])


@pytest.mark.gate
@pytest.mark.parametrize(
    "data",
    [
        *(b"*x\r\n", b"*3000000000\r\n", b"*01\r\n", b"*1\r\nx\r\n", b"*1\r\n$-1\r\n", b"*1\r\n$x\r\n"),
        *(b"*1\r\n$2000000000\r\n", b"*0\r\n*-5\r\n\r\n\nping\n", b"PING\r\n"),
    ],
)
def test_replies_to_malformed_and_empty_requests_match_redis(redis, gateway, data):
    with Both(redis, gateway, 2) as both:
        for client in both.clients:
            client.socket.sendall(data)
        theirs, ours = (client.read() for client in both.clients)
        assert ours == theirs


# --- The fast path and the general one --------------------------------------------------------------------------------

COUNT_FAST_CALLS = """
from madkv.gateway.commands.table import Kind, command
from madkv.gateway.plain import PlainCall
start, started = PlainCall.start, []
PlainCall.start = lambda *arguments: {is_fast} and start(*arguments) and not started.append(1)
command("fastcalls", 1, Kind.READ)(lambda view: len(started))
"""


@pytest.mark.gate
@pytest.mark.parametrize("is_fast", [False, True])
def test_lone_commands_match_redis_with_and_without_the_fast_path(redis, backend, tmp_path, is_fast):
    draw, program = Random(SEED), patient(COUNT_FAST_CALLS.format(is_fast=is_fast))
    choices = {
        "K": ["a", "b", "", "k" * 506, "k" * 507, "k\r\n"],
        "V": ["1", "-1", "01", "+1", " 1", "", "text", "a\r\nb", str(2**63 - 1), b"\xffmadkv:hash\n", "v" * 5000],
        "T": ["5000000", "9000000", "0", "-1", "05", "x", "9" * 19],
    }
    templates = "get K,GET K,set K V,set K V EX T,set K V px T,set K V xx T,setex K T V,incr K,incr K,get K K,rpush K V"
    with running_gateway(backend.address, tmp_path / "log", "--prefix=web/", program=program) as server:
        for protocol in 2, 3:
            with Both(redis, server, protocol) as both:
                for template in draw.choices([*templates.split(","), "del K"], k=5 * ROUNDS):
                    both.compare(words := [draw.choice(choices.get(each, [each])) for each in template.split()])
                    both.compare(["ttl", words[1]])
                fast_calls = both.clients[1]("fastcalls")
    assert fast_calls > ROUNDS if is_fast else fast_calls == 0


# --- Publish and subscribe --------------------------------------------------------------------------------------------

SUBSCRIBER = f"""
    unsubscribe; punsubscribe; unsubscribe a b; subscribe; psubscribe; publish a; pubsub; pubsub x; pubsub channels a b
    subscribe a a b; ping; ping x; ping x y; get k; set k 1; incr k; client id x; client getname; multi; exec; nonsense
    psubscribe * a* [a-c]; punsubscribe * [a-c]; punsubscribe; unsubscribe a x; pubsub numpat; unsubscribe; get k; ping
    select 1; client setname n; subscribe  {"c" * 9000}; psubscribe ; select 0; hello 2; get k; reset; get k
    client getname; reset x; watch k; set k 2; multi; reset; exec; multi; exec
    multi; subscribe a b; ping; psubscribe a; unsubscribe b; get k; exec; get k; unsubscribe; punsubscribe; get k
    multi; subscribe a; discard; get k; watch k; set k 3; multi; subscribe a; exec; get k
    watch k; multi; subscribe a; exec; get k; reset; eval redis.call('subscribe','a') 0; eval redis.call('reset') 0
    subscribe a; quit
"""


def everything_until_closed(server, commands, is_pipelined):
    """Return the raw replies. A command may have several, so only the end of the stream delimits them."""
    with RespClient(server.port) as client:
        client("flushall")
        data = [encoded(*words) for words in commands]
        for each in [b"".join(data)] if is_pipelined else data:
            client.socket.sendall(each)
            if not is_pipelined:
                yield client.socket.recv(100_000)
        yield from iter(lambda: client.socket.recv(100_000), b"")


@pytest.mark.gate
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("is_pipelined", [False, True])
def test_the_replies_to_a_subscriber_match_redis(redis, gateway, protocol, is_pipelined):
    commands = [["hello", protocol]]
    for text in re.split(r"; |\n +", SUBSCRIBER.strip()):
        commands.append(text.split(" "))
        if text == "reset":
            commands.append(["hello", protocol])
    commands[-2:-2] = [["eval", "#!lua flags=no-writes\nredis.call('publish', 'a', 1)", 0]]
    replies = (b"".join(everything_until_closed(server, commands, is_pipelined)) for server in (redis, gateway))
    theirs, ours = (re.sub(rb"\$\d+\r\n7\.0\.\d+|id\r\n:\d+", b"", each) for each in replies)  # those of HELLO
    assert ours.split(b"\r\n") == theirs.split(b"\r\n")


@pytest.mark.parametrize("protocol", [2, 3])
def test_messages_and_counts_match_redis(redis, gateway, protocol):
    channels = ["a", "", "b", "c" * 9000, "ab", "a\r\n"]
    for pattern in "*", "a*", "", "[^a]", "a?":
        with Both(redis, gateway, protocol) as subscribers, Both(redis, gateway, 2) as publishers:
            subscribers.compare(*(["subscribe", each] for each in channels[:4]), ["psubscribe", pattern])
            publishers.compare(["select", "1"], ["pubsub", "numsub", *channels], ["pubsub", "numsub"])
            publishers.compare(["pubsub", "numpat"], ["pubsub", "channels", "[a]"])
            for channel in channels:
                theirs, ours = (client("publish", channel, "text") for client in publishers.clients)
                assert ours == theirs
                for _ in range(theirs):
                    assert subscribers.clients[1].read() == subscribers.clients[0].read()
            subscribers.compare(["reset"])
