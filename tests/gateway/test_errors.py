"""No error of the gateway's own can be mistaken for a result, and what it lacks fails whole and by name."""

import signal

import pytest

from madkv.errors import OutcomeUnknown, Rejected
from madkv.gateway.commands.table import COMMANDS
from madkv.gateway.factory import Gateway
from madkv.gateway.limits import BUFFER_BYTES_MAX, SCRIPT_BYTES_MAX
from madkv.gateway.unsupported import COMMAND_NAMES, LUA_NAMES, NOT_IN_SCRIPTS
from tests.gateway.programs import patient
from tests.gateway.running import fetch, gateway_words, serving
from tools.harness.gateway import RespClient, running_gateway


def code(reply):
    return reply.text.split()[0]


def test_errors_that_redis_would_not_give_have_their_own_codes(call, store):
    store.put("web/malformed", b"\xffmadkv:other\n")
    with store.lease(60) as lease:
        lease.put("web/leased", "holder")
        assert code(call("expire", "leased", 1)) == "LEASED"
    assert code(call("get", "malformed")) == "MALFORMED"
    assert code(call("get", "long" * 2000)) == code(call("eval", "while true do end", 0)) == "REFUSED"
    assert code(call("eval", bytes(SCRIPT_BYTES_MAX + 1), 0)) == code(call("get", bytes(BUFFER_BYTES_MAX))) == "REFUSED"
    assert code(call.pipeline([["multi"], ["get", "long" * 2000], ["exec"]])[-1]) == "REFUSED"
    assert [code(reply) for reply in call.pipeline([["select", 9], ["get", "k"]])] == ["ERR", "REFUSED"]


def test_errors_of_the_store_say_whether_the_command_may_have_taken_effect():
    reply_for = Gateway(None, None, (b"web/",), None).reply_for
    assert (reply_for(Rejected("no")), reply_for(OutcomeUnknown("?"))) == (b"-REFUSED no\r\n", b"-STOREFAILED ?\r\n")


def test_commands_that_clients_probe_for_keep_the_error_of_redis(call):
    assert call("pfcount", "k").text.startswith("UNSUPPORTED unknown command 'pfcount'")
    assert call("evalsha_ro", "x", 0).text.startswith("ERR unknown command 'evalsha_ro'")


@pytest.mark.gate
def test_the_watch_after_an_exec_of_unknown_outcome_fails_too(backend, store, tmp_path):
    """phpredis takes the EXEC's error for a changed key, so a program would apply its change again."""
    with (
        running_gateway(backend.address, tmp_path / "log", "--prefix=web/", "--timeout=4") as server,
        RespClient(server.port) as call,
    ):
        assert call("watch", "n") == "OK"
        backend.signal(signal.SIGSTOP)
        try:
            failed = call.pipeline([["multi"], ["incr", "n"], ["exec"]])[-1]
        finally:
            backend.signal(signal.SIGCONT)
        assert code(failed) == "TIMEOUT" and [call("watch", "n"), call("watch", "n")] == [failed, "OK"]


@pytest.mark.parametrize(
    ("step", "name"),
    [
        ("redis.call('PFADD', 'p', 1)", "pfadd"),
        ("return redis.pcall('spublish', 'c', 1)", "spublish"),
        ("error('failed: ' .. select(2, pcall(redis.call, 'xlen', 'x')))", "xlen"),
        ("redis.call('JSON.GET', 'j')", "json.get"),
        ("redis.call('scan', 0)", "scan"),
        ("redis.call('select', 1)", "select"),
        ("cmsgpack.pack(1)", "cmsgpack"),
        ("local f = redis.setresp f(3)", "redis.setresp"),
    ],
)
def test_a_script_that_fails_for_lack_of_something_writes_nothing_and_names_it(call, store, step, name):
    script = ["eval", f"redis.call('setnx', KEYS[1], 1) {step}", 1, "lock"]
    first, alone, *_, in_multi, last = call.pipeline(
        [["incr", "n"], script, ["multi"], ["incr", "n"], script, ["exec"], ["incr", "n"]]
    )
    assert alone == in_multi and alone.text.startswith(f"UNSUPPORTED scripts cannot use {name} in MadKV")
    assert (first, last, store.scan()) == (1, 2, [(b"web/n", b"2")])


def test_a_script_that_calls_a_misspelt_command_writes_nothing(call, store):
    assert "Unknown Redis command" in call("eval", "redis.call('set', 'k', 1) redis.call('expier')", 0).text
    assert store.scan() == []


@pytest.mark.parametrize("ending", ["", "return redis.error_reply('LIMIT reached')", "redis.call('llen', 'k')"])
@pytest.mark.parametrize(
    "step",
    ["redis.pcall('pfadd', 'p')", "pcall(function() return bit.bor(1) end)", "if redis.setresp then error() end"],
)
def test_a_script_that_does_without_keeps_its_writes(call, step, ending):
    call("eval", f"redis.call('set', 'k', 1) {step} {ending}", 0)
    assert call("get", "k") == b"1"


@pytest.mark.gate
def test_the_operator_learns_once_per_request_what_was_missing(backend, store):
    store.put("web/k", "v")
    with serving([*patient(), *gateway_words(backend.address, "--http", 0)]) as (process, port):
        http = process.wait_for(r"metrics at http://127.0.0.1:(\d+)/metrics")[1]
        with RespClient(port) as call:
            scripts = [
                "redis.call('get', 'k') redis.pcall('spublish')",
                "if not redis.call('get', 'k') then redis.call('xadd') end",  # only a discarded run gets there
                *("return bit", "redis.call('made up')", "redis.call('made up too')"),
            ]
            call.pipeline([*(["eval", script, 0] for script in scripts), ["pfadd", "p"], ["config", "get", "x"]])
        counts = [line for line in fetch(http, "/metrics")[1].splitlines() if line.startswith("madkv_gateway_unsup")]
        expected = {"bit": 1, "other": 2, "pfadd": 1, "spublish": 1}
        assert counts == [f'madkv_gateway_unsupported_total{{name="{name}"}} {n}.0' for name, n in expected.items()]
        process.wait_for("a script asked for 'bit'")
        process.wait_for("a client asked for 'pfadd'")


@pytest.mark.gate
def test_all_that_redis_has_is_either_supported_or_known_to_be_missing(call, redis_call):
    supported = {name.partition(b"|")[0].decode() for name in COMMANDS}
    assert {name.partition(b"|")[0].decode() for name in redis_call("command", "list")} <= supported | COMMAND_NAMES
    assert supported & COMMAND_NAMES == NOT_IN_SCRIPTS | {"config", "memory"}  # These lack most subcommands.
    listing = "local all = {} for name in pairs(%s) do all[#all + 1] = '%s' .. name end return all"
    names = [name for each in [("_G", ""), ("redis", "redis.")] for name in redis_call("eval", listing % each, 0)]
    missing = {name.decode() for name in names if call("eval", b"return %b ~= nil" % name, 0) != 1}
    assert missing - {"__redis__err__handler"} == LUA_NAMES
