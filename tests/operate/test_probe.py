"""`madkv probe` against the real HTTP ports of a machine and a gateway, and against ports that are something else."""

import socket

import pytest

from madkv.cli import main
from madkv.operate import probe as probe_module
from tests.processes import Process, StoreProcess, free_address, madkv_command
from tests.waiting import wait_until


@pytest.fixture
def probe(capsys):
    """Run the command, and return its exit status and its only line of output."""

    def run(*words):
        status = main(["probe", *words])
        out, err = capsys.readouterr()
        (line,) = (err if status else out).splitlines()
        return status, line.removeprefix("madkv probe: ")

    return run


@pytest.mark.gate
def test_it_probes_a_machine_and_a_gateway_without_a_proxy(tmp_path, probe, monkeypatch):
    http, gateway_http = free_address(), free_address()
    port = http.partition(":")[2]
    monkeypatch.setattr(probe_module, "TIMEOUT_SECONDS", 60)
    monkeypatch.setenv("http_proxy", f"http://{free_address()}")
    monkeypatch.setenv("no_proxy", "")
    with StoreProcess(tmp_path, "--http", http) as store:
        for address in (http, port, f"0.0.0.0:{port}"):
            assert probe(address) == (0, f"{http} is ready")
        assert probe(http, "--live") == (0, f"{http} is alive")
        words = "--prefix", "a/", "--listen", "0", "--address", store.address, "--http", gateway_http
        with Process(madkv_command("gateway", *words)) as gateway:
            wait_until(lambda: probe(gateway_http)[0] == 0)
            gateway.wait_for("serving on")
            store.end()
            assert probe(gateway_http) == (1, f"{gateway_http} is not ready: the store does not answer")
            assert probe(gateway_http, "--live")[0] == 0


def test_every_failure_has_status_1_and_names_its_cause(probe, monkeypatch):
    closed = free_address()
    assert probe(closed) == (1, f"cannot connect to {closed}: Connection refused; give the address of --http")
    assert probe("kv0") == (1, "'kv0' is not an address; write HOST:PORT, such as 127.0.0.1:3777")
    monkeypatch.setattr(probe_module, "TIMEOUT_SECONDS", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        assert probe(address) == (1, f"{address} has not answered for 0.05 s")


@pytest.mark.parametrize("body", [b"<html>", b"[]", b"{}", b'{"reasons": [1]}', b"\xff"])
def test_another_web_server_does_not_pass(probe, monkeypatch, body):
    monkeypatch.setattr(probe_module, "_get", lambda address, path: (200, body))
    assert probe() == (1, "127.0.0.1:9100 answers with status 200, but is not the --http port of MadKV")
