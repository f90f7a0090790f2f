"""Health checks and tools get true answers, and a web page still cannot post commands."""

import sys

import psutil
import pytest

from tests.gateway.programs import patient
from tests.waiting import wait_until
from tools.harness.gateway import RespClient, request, running_gateway


def info(client, *sections):
    lines = client("info", *sections).decode().splitlines()
    return dict(line.split(":") for line in lines if line and not line.startswith("#"))


@pytest.mark.gate
def test_the_figures_match_a_known_load(backend, store, tmp_path):
    with (
        running_gateway(backend.address, tmp_path / "log", "--prefix=web/", program=patient()) as gateway,
        RespClient(gateway.port) as call,
    ):
        with RespClient(gateway.port) as other:
            assert other.pipeline([["set", "k", "v"]] * 10) == ["OK"] * 10
            found = info(call)
        received = 10 * len(request("set", "k", "v")) + len(request("info"))
        expected = {"connected_clients": 2, "total_connections_received": 2, "total_commands_processed": 11}
        expected |= {"total_net_input_bytes": received, "total_net_output_bytes": 50, "process_id": gateway.pid}
        assert {name: int(found[name]) for name in expected} == expected
        process = psutil.Process(gateway.pid)
        if sys.platform == "linux":  # the figure comes from /proc
            assert int(found["used_memory"]) == pytest.approx(process.memory_info().rss, rel=0.1)
        assert 0 < float(found["used_cpu_user"]) <= process.cpu_times().user
        wait_until(lambda: info(call, "CLIENTS")["connected_clients"] == "1", lambda: info(call))


def test_info_has_no_figure_that_the_gateway_would_have_to_guess(call):
    assert info(call, "keyspace") == {}
    assert not [name for name in info(call, "all") if name.startswith(("db", "keyspace", "expired"))]


def test_config_get_describes_this_gateway(call):
    assert call("config", "get", "DATABASES", "data*", "unknown") == [b"databases", b"2"]
    assert call("config", "get", "maxmemory*") == [b"maxmemory-policy", b"noeviction"]
    assert "unknown subcommand 'set'" in call("config", "set", "timeout", 1).text


def test_memory_usage_is_the_size_of_the_pair(call, store):
    call("hset", "h", "field", "value")
    assert call("memory", "usage", "h", "samples", 0) == len(b"web/h" + store.get("web/h"))
    assert call("memory", "usage", "none") is None


@pytest.mark.gate
def test_a_health_check_may_send_plain_lines(backend, tmp_path):
    (tmp_path / "password").write_text('open "sesame" \\n\n')
    options = "--prefix=web/", "--password-file", tmp_path / "password"
    with running_gateway(backend.address, tmp_path / "log", *options) as gateway, RespClient(gateway.port) as check:

        def send(line):
            check.socket.sendall(line + b"\r\n")
            return check.read()

        assert send(b"info").text.startswith("NOAUTH")
        assert send(b"AUTH wrong").text.startswith("WRONGPASS")
        assert send(rb'AUTH "open \"sesame\" \\n"') == send(rb"""auth default 'open "sesame" \n'""") == "OK"
        assert send(b"PING") == "PONG"
        assert send(b"info replication") == b"# Replication\r\nrole:master\r\n"
        assert send(b"QUIT") == "OK"


@pytest.mark.parametrize("method", [b"POST", b"GET", b"OPTIONS", b"INFO", b"PING", b"AUTH"])
def test_an_http_request_runs_no_command_of_its_body(call, store, method):
    call.socket.sendall(method + b" / HTTP/1.1\r\nHost: localhost\r\n\r\n" + request("set", "posted", 1))
    replies = []
    with pytest.raises(ConnectionError):
        while True:
            replies.append(call.read())
    assert replies[-1].text.startswith("ERR Protocol error: the only inline commands are")
    assert store.get("web/posted") is None
