"""A process that starts before its host has an address serves once that arrives."""

import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from madkv.cli import _parser
from madkv.gateway import options as gateway
from madkv.machine import command_line
from madkv.storage.directory.machine_record import MachineRecord, RecordFile, TLSMode
from madkv.system import local_addresses
from tests.needs import need, need_linux
from tests.processes import COMMAND_SECONDS_MAX, TWISTD, Process, madkv_command
from tests.waiting import wait_until

IP = "192.0.2.1"


class Host:
    """A network namespace that has only its loopback address at first."""

    def __init__(self, stack):
        self._stack = stack
        holder = stack.enter_context(Process(["unshare", "--net", "sh", "-c", "echo ready; exec sleep 600"]))
        holder.wait_for("ready")
        self._enter = ["nsenter", f"--target={holder.pid}", "--net"]
        self.run("ip", "link", "set", "lo", "up")

    def run(self, *command):
        subprocess.run([*self._enter, *command], check=True, timeout=COMMAND_SECONDS_MAX)

    def start(self, command):
        return self._stack.enter_context(Process([*self._enter, *command]))

    def address(self, verb):
        self.run("ip", "address", verb, f"{IP}/32", "dev", "lo")


@pytest.fixture
def host():
    need_linux("network namespaces")
    need("network namespaces")
    with ExitStack() as stack:
        yield Host(stack)


@pytest.fixture
def no_network(monkeypatch):
    def fail(*_, **__):
        raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    monkeypatch.setattr(local_addresses, "interface_addresses", list)


@pytest.mark.slow
def test_a_machine_a_daemon_and_a_gateway_wait_for_their_address(host, tmp_path):
    machine = madkv_command("start", "--dir", tmp_path / "machine")
    manager = [sys.executable, TWISTD, "-n", "--pidfile=", "madkv-manager", f"--bind={IP}", f"--servers={IP}:4000"]
    manager += [f"--backer={tmp_path / 'm'}", "--insecure"]
    redis = madkv_command("gateway", f"--server={IP}:3777", "--prefix=a/", f"--http={IP}:9100")
    assert host.start(manager).wait(COMMAND_SECONDS_MAX) == 1, "a first start does not wait"
    host.address("add")
    host.run(*machine, f"{IP}:3777", "--new", "--insecure", "--prepare")
    with host.start(manager):
        wait_until((tmp_path / "m" / "IDENTITY").exists)
    host.address("delete")

    processes = [host.start(command) for command in (machine, manager, redis, machine)]
    for process in processes:
        process.wait_for(f"waiting for the network: {IP} is not an address of this machine$")
    assert processes.pop().stop() == 0
    host.address("add")
    for process in processes:
        process.wait_for("serving on|serves on")
    assert [process.stop() for process in reversed(processes)] == [0, 0, 0]


@pytest.mark.gate
def test_a_machine_on_all_interfaces_certifies_a_late_address(host, tmp_path):
    machine = host.start(madkv_command("start", "127.0.0.1:3777", "--listen=0.0.0.0:3777", "--new", "--dir", tmp_path))
    machine.wait_for("serving on .* with TLS")
    certificate = tmp_path / "tls" / "client.pem"
    before = certificate.read_bytes()
    host.address("add")
    wait_until(lambda: certificate.read_bytes() != before)
    host.run("env", f"MADKV_CERTIFICATES={tmp_path / 'tls'}", *madkv_command("put", f"--server={IP}:3777", "k", "v"))


@pytest.mark.parametrize(
    ("recorded", "words", "why"),
    [
        ("kv0", "", "cannot resolve kv0"),
        ("kv0", "kv0:1", "cannot resolve kv0"),
        ("127.0.0.1", "--http=admin:2", "cannot resolve admin"),
        ("0.0.0.0", "", "this machine has only a loopback address"),
        (None, "kv0:1", ""),
        ("kv0", "mistyped:1", ""),
        ("kv0", "--prepare", ""),
        ("kv0", "--peers=kv0:1,kv1:1", ""),
    ],
)
def test_a_machine_waits_only_for_what_it_has_had(no_network, tmp_path, recorded, words, why):
    if recorded is not None:
        RecordFile(tmp_path, MachineRecord((recorded, 1), TLSMode.MANAGED, peers={1: ("kv1", 1)})).update()
    options = _parser().parse_args(["start", f"--dir={tmp_path}", *words.split()])
    assert command_line.why_wait(options).partition(",")[0] == why


@pytest.mark.parametrize(("listen", "why"), [("kv0:1", "cannot resolve kv0"), ("kv0:x", ""), ("redis.sock", "")])
def test_a_gateway_waits_only_for_a_valid_address(no_network, listen, why):
    assert gateway.why_wait(_parser().parse_args(["gateway", "--prefix=a/", f"--listen={listen}"])) == why
