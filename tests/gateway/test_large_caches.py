"""What cache packages send: commands on many large values that do not use them, and long keys."""

import pytest

from madkv import BlockingClient
from madkv.gateway.names import HEAD_BYTES, RESERVED, stored_key
from tests.gateway.programs import patient
from tests.processes import StoreProcess
from tools.harness.gateway import RespClient, running_gateway

PAGES = [f"page:{number}" for number in range(200)]
PAGE = bytes(50_000)
"""All of them exceed what a transaction may read, and what it may write."""
EACH = "local n = 0 for _, key in ipairs(%s) do n = n + redis.call(ARGV[1], key, unpack(ARGV, 2)) end return n"
LONG = b"/search?" + b"q" * 4088


def in_multi(call, name, *arguments):
    return sum(call.pipeline([["multi"], *[[name, page, *arguments] for page in PAGES], ["exec"]])[-1])


def in_script(call, *words):
    return call("eval", EACH % "KEYS", len(PAGES), *PAGES, *words)


def in_sweep(call, *words):
    return call("eval", EACH % "redis.call('keys', 'page:*')", 0, *words)


def use_keys_without_values(call, run):
    assert set(call.pipeline([["set", page, PAGE] for page in PAGES])) == {"OK"}
    assert run(call, "exists") == call("exists", *PAGES) == 200
    assert run(call, "ttl") == -200
    assert run(call, "expire", 600) == 200 and 500 < call("ttl", PAGES[-1]) <= 600
    assert run(call, "persist") == 200 and call("ttl", PAGES[-1]) == -1
    assert run(call, "setnx", "new") == 0
    assert call("get", PAGES[0]) == call("get", PAGES[-1]) == PAGE
    assert run(call, "del") == 200 and call("dbsize") == 0


@pytest.mark.gate
@pytest.mark.parametrize("run", [in_multi, in_script, in_sweep])
def test_commands_that_use_no_value_work_on_many_large_ones(call, run):
    use_keys_without_values(call, run)


@pytest.mark.slow
def test_they_also_work_across_partitions_on_disk(tmp_path):
    with (
        StoreProcess(tmp_path / "store", "--splits", "web/page:150") as store,
        running_gateway(store.address, tmp_path / "log", "--prefix=web/", program=patient()) as server,
        RespClient(server.port) as call,
    ):
        for run in in_multi, in_sweep:
            use_keys_without_values(call, run)


def test_one_del_removes_many_large_values(call):
    call.pipeline([["set", page, PAGE] for page in PAGES])
    assert call("del", *PAGES, "absent") == 200 and call("keys", "*") == []


def test_a_script_that_once_read_all_its_keys_can_still_delete_many_large_ones(call):
    script = "return redis.call('get', KEYS[1]) and redis.call('del', unpack(KEYS))"
    assert call("eval", script, 1, "owner") is None
    call.pipeline([["set", key, PAGE] for key in ("owner", *PAGES)])
    assert call("eval", script, 201, "owner", *PAGES) == 201


@pytest.mark.parametrize(
    ("command", "value"), [("get", "1"), ("exists", PAGE), ("ttl", 1)], ids=["get", "exists", "ttl"]
)
def test_a_script_that_stops_at_the_first_absent_key_needs_no_round_for_each(call, command, value):
    script = "for _, key in ipairs(KEYS) do assert(math.abs(redis.call(ARGV[1], key)) == 1) end return #KEYS"
    call.pipeline([["set", page, value] for page in PAGES])
    assert call("eval", script, len(PAGES), *PAGES, command) == 200


def test_a_value_is_still_readable_after_its_ttl_has_changed_in_the_same_multi(call):
    call("hset", "h", "f", 1)
    commands = (
        ["expire", "h", 100],
        ["hincrby", "h", "f", 1],
        ["persist", "h"],
        ["rename", "h", "g"],
        ["hget", "g", "f"],
    )
    assert call.pipeline([["multi"], *commands, ["exec"]])[-1] == [1, 2, 1, "OK", b"2"]


def test_long_keys_are_listed_by_their_full_names(call):
    keys = sorted([LONG, LONG[:-1] + b"r", LONG[:600], LONG[:507], LONG[:480], b"short"])
    for key in keys:
        assert call("set", key, key[-1:], "ex", 100) == "OK"
    assert call("mget", *keys) == [key[-1:] for key in keys] and call("dbsize") == len(keys)
    in_script = ["eval", "return redis.call('keys', ARGV[1])", 0]
    for pattern, expected in (b"*", keys), (LONG[:1000] + b"*", keys[3:5]), (b"*r", [keys[4]]), (LONG, [LONG]):
        assert sorted(call("keys", pattern)) == call(*in_script, pattern) == expected
        assert sorted(call("scan", 0, "match", pattern, "type", "string")[1]) == expected
    assert call("flushdb") == "OK" and call("exists", *keys) == 0


def test_a_key_that_fits_keeps_its_stored_form(call, store: BlockingClient):
    call("set", LONG[:507], "fits")
    assert store.scan() == [(b"web/" + LONG[:507], b"fits")]


def test_a_key_that_looks_like_the_stored_form_of_a_long_one_is_another_key(call):
    twin = stored_key(b"web/" + LONG).removeprefix(b"web/")
    assert twin[: HEAD_BYTES - 4] == LONG[: HEAD_BYTES - 4] and len(twin) == 507
    assert call("set", LONG, "long") == "OK" and call("get", twin) is None
    assert call("set", twin, "twin") == "OK" and call("mget", LONG, twin) == [b"long", b"twin"]
    assert sorted(call("keys", "*")) == sorted([LONG, twin])


def test_dbsize_counts_the_keys_on_both_sides_of_the_gateways_own(call, store: BlockingClient):
    store.put_many(dict.fromkeys([b"web", b"web0", b"web/" + RESERVED, (b"web/" + RESERVED).ljust(511, b"\xff")], b""))
    keys = [b"", RESERVED[:-1], RESERVED[:-1] + b";", b"\xff" * 507]
    for key in keys:
        assert call("set", key, 1) == "OK"
    assert call("dbsize") == len(keys)


def test_the_gateways_own_keys_are_hidden_and_refused(call, store: BlockingClient):
    store.put(b"web/" + RESERVED + b"own", b"1")
    assert call("keys", "*") == call("scan", 0)[1] == call("eval", "return redis.call('keys', '*')", 0) == []
    assert call("dbsize") == 0 and "belong to the gateway" in call("get", RESERVED + b"own").text
