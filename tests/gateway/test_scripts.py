"""The sandbox and the limits of Lua scripts, and that they run as if only once."""

from contextlib import ExitStack
from hashlib import sha1

import pytest
from twisted.internet.task import Clock

from madkv.gateway import connection  # noqa: F401 (registers the commands)
from madkv.gateway.commands.table import look_up
from madkv.gateway.execute import Executor
from madkv.gateway.limits import ROUNDS_MAX, SCRIPTS_MAX
from madkv.gateway.resp import Refusal
from madkv.gateway.view import Item, Session
from tools.harness.gateway import RespClient, request

FOLLOW = """local key, steps = 'link0', 0
while key do redis.call('incr', 'steps') key = redis.call('get', key) end
return redis.call('get', 'steps')"""


@pytest.mark.parametrize(
    "name",
    "os io debug package require python load loadstring loadfile dofile getfenv setfenv coroutine collectgarbage "
    "newproxy print xpcall cmsgpack".split(),
)
def test_a_script_cannot_use_unsafe_or_unsupported_globals(call, name):
    assert f"nonexistent global variable '{name}'" in call("eval", f"return {name}", 0).text


def test_a_script_gets_no_bytecode_and_no_python_object(call):
    assert call("eval", "return {type(string.dump), type(('').dump), type(redis.call)}", 0) == [
        b"nil",
        b"nil",
        b"function",
    ]
    assert "Error compiling script" in call("eval", b"\x1bLuaQ\0\1\4\x08\4\x08\0", 0).text


def test_a_script_cannot_select_another_database(call):
    assert "not allowed from script" in call("eval", "redis.call('select', 1)", 0).text


@pytest.mark.parametrize(
    "attempt",
    [
        *("table.insert(math, 1)", "table.insert(_G, 1)", "rawset(string, 1, 1)", "getmetatable('').__index[1] = 1"),
        *("getmetatable(math).__index = {1}", "setmetatable(math, {__index = {1}})", "table.insert(KEYS, 1)"),
    ],
)
def test_a_script_leaves_no_state_behind(call, attempt):
    call("eval", attempt, 0)
    assert call("eval", "return math[1] or string[1] or ('')[1] or rawget(_G, 1) or KEYS[1] or 'clean'", 0) == b"clean"


@pytest.mark.gate
@pytest.mark.parametrize(
    ("body", "limit"),
    [
        ("while true do end", "0.1 s of CPU time"),
        ("while true do pcall(function() while true do end end) end", "0.1 s of CPU time"),
        ("while true do redis.pcall('get', 'k') end", "0.1 s of CPU time"),
        ("table.sort({1, 2}, function() while true do end end)", "0.1 s of CPU time"),
        ("local s = ('x'):rep(4096) while true do s = s .. s end", "64 MiB of memory"),
        ("local s = ('x'):rep(4096) pcall(function() while true do s = s .. s end end)", "64 MiB of memory"),
        ("local s = ('x'):rep(2^19) for i = 1, 1000 do redis.call('rpush', 'l', s) end", "the script needs more"),
        ("local t = {} for i = 1, 1000 do t[i] = redis.call('echo', ('x'):rep(2^10):rep(2^9) .. i) end", "needs more"),
        ("local t = {('x'):rep(4096)} for i = 1, 60 do t = {t, t} end return t", "a reply has at most"),
        ("local t = {1} for i = 1, 60 do t = {t, t} end pcall(cjson.encode, t)", "the script needs more"),
        ("pcall(cjson.decode, '[' .. ('1,'):rep(2^10):rep(2^12) .. '1]')", "the script needs more"),
        ("local t = {('x'):rep(2^19)} for i = 2, 200 do t[i] = t[1] end cjson.encode(t)", "needs more"),
        ("redis.pcall('get', ('k'):rep(5000))", "a key has at most"),
    ],
)
def test_a_script_beyond_a_limit_writes_nothing_and_spares_its_neighbours(call, store, body, limit):
    script = f"redis.call('set', 'written', 1) {body}"
    first, refusal, last = call.pipeline(
        [["incr", "n"], ["eval", script, 0], ["eval", "return redis.call('incr', 'n')", 0]]
    )
    assert (first, last) == (1, 2) and limit in refusal.text
    assert dict(store.scan()) == {b"web/n": b"2"}


@pytest.mark.parametrize(
    ("script", "why"),
    [
        ("return {unpack({1}, 0, 2^31 - 1)}", "too many results to unpack"),
        ("return {unpack({1}, -2^31, 2^31 - 1)}", "too many results to unpack"),
        ("local function f() return 1 + f() end return f()", "stack overflow"),
        ("error({})", "ERR unknown error"),
    ],
)
def test_a_script_that_strains_the_interpreter_only_gets_an_error(call, script, why):
    assert why in call("eval", script, 0).text


def test_a_script_can_pass_thousands_of_arguments(call):
    assert call("eval", "return redis.call('rpush', 'l', unpack(ARGV))", 0, *range(7990)) == 7990


def test_a_table_that_contains_itself_is_cut_off(call):
    reply = call("eval", "local t = {} t[1] = t return t", 0)
    while isinstance(reply, list):
        [reply] = reply
    assert reply.text == "ERR reached lua stack limit"


def test_a_script_that_finds_its_keys_one_by_one_takes_effect_once(call, store):
    store.put_many({f"web/link{number}": f"link{number + 1}" for number in range(ROUNDS_MAX)})
    assert "more than 100 rounds" in call("eval", FOLLOW, 0).text
    store.delete("web/link9")
    assert call("eval", FOLLOW, 0) == b"10"


def test_a_rerun_of_a_script_sees_the_same_time_and_random_numbers(call, store):
    assert call("eval", "return redis.call('incr', redis.call('time')[2] .. math.random())", 0) == 1
    assert len(store.scan()) == 1
    assert len({call("eval", "return tostring(math.random())", 0) for _ in range(5)}) > 1


def test_a_discarded_run_does_not_load_a_script(call):
    script = b"return 'loaded by the second command'"
    replies = call.pipeline([["evalsha", sha1(script).hexdigest(), 0], ["eval", script, 0], ["incr", "n"]])
    assert replies[0].text.startswith("NOSCRIPT") and replies[2] == 1


def test_the_least_recently_used_script_is_forgotten(call):
    first, second, *_ = call.pipeline([["script", "load", f"return {number}"] for number in range(SCRIPTS_MAX)])
    assert call("evalsha", first, 0) == 0
    call("script", "load", "return 'one more'")
    assert call("script", "exists", first, second) == [1, 0]


def test_scripts_of_many_connections_on_one_key_each_get_their_own_result(gateway, call):
    """They share transactions, in which one that is refused must not fail the others."""
    script = "local n = redis.call('incr', KEYS[1]) redis.call('exists', ARGV[1]) return {n, ARGV[1], false}"
    with ExitStack() as stack:
        clients = [stack.enter_context(RespClient(gateway.port)) for _ in range(150)]
        clients[-1]("hello", 3)
        for number, client in enumerate(clients):
            client.socket.sendall(request("eval", script, 1, "n", "too long" * 600 if number == 20 else number))
        replies = [client.read() for client in clients]
    assert "a key has at most" in replies.pop(20).text
    assert sorted(count for count, _, _ in replies) == list(range(1, 150)) and call("get", "n") == b"149"
    assert [int(number) for _, number, _ in replies] == [*range(20), *range(21, 150)]
    assert [null for _, _, null in replies] == [None] * 148 + [("_", "")]


def run_together(*scripts):
    session = Session(1, (b"web/",), b"web/")
    batches = [(session, [look_up([b"eval", script.encode(), b"0"])]) for script in scripts]
    return Executor(Clock(), None, 1)._run_once(batches, {(Item.VALUE, b"web/l"): None})


def test_a_refused_script_is_left_out_of_its_group_without_a_trace():
    """Splitting the group instead would take several transactions for each such script, and time out the others."""
    push = "local n = redis.call('rpush', 'l', {0}) if {0} % 2 == 1 then redis.call('spublish', 'c', 1) end return n"
    run = run_together(*map(push.format, range(5)))
    assert run.replies == [b":1\r\n", b"", b":2\r\n", b"", b":3\r\n"]
    assert {position: each.value.names for position, each in run.refusals.items()} == {1: ["spublish"], 3: ["spublish"]}
    assert run.view.written[b"web/l"][0] == [b"0", b"2", b"4"]


def test_a_script_is_not_blamed_for_the_size_of_its_group():
    with pytest.raises(Refusal, match="writes at most"):
        run_together(*(f"redis.call('set', {number}, ('x'):rep(2^10):rep(2^9))" for number in range(20)))
