"""The addresses that nodes listen on, and server options that have no effect."""

import errno
import os
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet import reactor as installed
from twisted.internet.protocol import Factory, Protocol
from twisted.logger import formatEvent, globalLogPublisher
from twisted.python import usage

from madkv.manager.manager import Manager
from madkv.model.addresses import show_address
from madkv.model.partitions import MANAGERS
from madkv.model.settings import Settings
from madkv.node import node
from madkv.node.setup import Setup
from madkv.status.query import ask_status
from madkv.system.ports import free_ports
from madkv.tap.manager import Options as ManagerOptions
from madkv.tap.server import Options
from tests.processes import TWISTD, Process
from tools.fixtures.servers import FakeProcess

reactor: Any = installed
CLUSTER = ["--managers", "localhost:1", "--backer", "d"]


def listening_hosts(port: int) -> list[str]:
    """Return the loopback addresses on which a port accepts connections."""
    found = []
    for host in ("127.0.0.1", "::1"):
        try:
            socket.create_connection((host, port), timeout=10).close()
        except ConnectionRefusedError:
            continue
        found.append(host)
    return found


@pytest.mark.gate
@pytest.mark.parametrize(
    ("bind", "where", "hosts", "is_exposed"),
    [
        ([], " of 127.0.0.1", ["127.0.0.1"], False),
        (["--insecure"], "", ["127.0.0.1", "::1"], True),
        (["--bind=[::1]"], " of ::1", ["::1"], False),
    ],
)
def test_a_node_listens_on_loopback_unless_told_otherwise(
    bind: list[str], where: str, hosts: list[str], is_exposed: bool, tmp_path: Path
) -> None:
    man_port, p2p_port = free_ports(2)
    words = [sys.executable, str(TWISTD), "-n", "--pidfile=", "madkv-manager", "--servers", "localhost:1"]
    words += ["--backer", str(tmp_path / "m"), "--man-port", str(man_port), "--replica=0", "--p2p-port", str(p2p_port)]
    with Process([*words, *bind]) as manager:
        manager.wait_for(rf"m\.0 serves on port {man_port}{where}$")
        assert listening_hosts(man_port) == listening_hosts(p2p_port) == hosts
        said = ask_status(show_address((hosts[0], man_port)))
        assert isinstance(said, dict) and said.get("exposed", False) == is_exposed
        assert manager.stop() == 0


class Listening:
    """The ports of a manager that has not been started."""

    def __init__(self, directory: Path) -> None:
        (self.port,) = free_ports(1)
        settings = Settings(1, (("h", 1),))
        self._manager: Any = Manager(
            Setup(MANAGERS, None, self.port, backer=directory),
            FakeProcess(reactor),
            settings,
            joins=None,
            observer=None,
            ca=None,
        )

    def listen(self) -> list[Any]:
        self._manager._listen_on(self.port, Factory.forProtocol(Protocol))
        ports: list[Any] = self._manager._ports
        return ports

    async def close(self) -> None:
        for port in self._manager._ports:
            await port.stopListening()


@pytest_twisted.ensureDeferred
async def test_without_ipv6_a_node_listens_on_ipv4(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))

    listening = Listening(tmp_path)
    monkeypatch.setattr(node.socket, "create_server", refuse)
    try:
        assert [port.getHost().host for port in listening.listen()] == ["0.0.0.0"]
        assert listening_hosts(listening.port) == ["127.0.0.1"]
    finally:
        await listening.close()


@pytest.fixture
def warnings() -> Iterator[list[str]]:
    """Collect logged warnings."""
    said: list[str] = []

    def observe(event: Any) -> None:
        if event["log_level"].name == "warn":
            said.append(formatEvent(event))

    globalLogPublisher.addObserver(observe)
    yield said
    globalLogPublisher.removeObserver(observe)


@pytest_twisted.ensureDeferred
async def test_a_port_in_use_on_ipv6_only_warns(tmp_path: Path, warnings: list[str]) -> None:
    listening = Listening(tmp_path)
    with socket.create_server(("::", listening.port), family=socket.AF_INET6):
        try:
            assert len(listening.listen()) == 1
        finally:
            await listening.close()
    assert warnings[-1] == f"m listens on port {listening.port} over IPv4 only: another process uses that port on IPv6"


# --- Options ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["--api-port", "5"], "--api-port goes with --managers"),
        (["--in-memory", "--partition", "2"], "--partition goes with --managers"),
        (["--bind", "::1"], "--bind goes with --managers"),
        (["--in-memory", "--backer", "d"], "--backer does not go with --in-memory"),
        (["--listen", "127.0.0.1:0"], "--listen: a durable store needs a fixed port; port 0 goes with --in-memory"),
        ([*CLUSTER, "--listen", "127.0.0.1:3777"], "--listen does not go with --managers: see --bind and --api-port"),
        ([*CLUSTER, "--in-memory"], "--in-memory does not go with --managers: see --bind and --api-port"),
    ],
)
def test_an_option_without_effect_is_refused(words: list[str], line: str) -> None:
    with pytest.raises(usage.UsageError) as caught:
        Options().parseOptions(words)
    assert str(caught.value) == line


@pytest.mark.parametrize(
    ("options", "words", "bind"),
    [
        (Options, ["--in-memory", "--listen", "0.0.0.0:1"], "0.0.0.0"),
        (Options, ["--in-memory", "--listen", "127.example.org:1"], "127.example.org"),
        (Options, [*CLUSTER, "--bind", "::"], "::"),
        (Options, [*CLUSTER, "--managers", "kv0:1"], ""),
        (Options, [*CLUSTER, "--replica", "0", "--peers", "localhost:2,kv2:2"], ""),
        (ManagerOptions, ["--servers", "kv0:1", "--backer", "d"], ""),
    ],
)
def test_serving_other_machines_needs_tls_or_insecure(options: Any, words: list[str], bind: str) -> None:
    with pytest.raises(usage.UsageError, match=r"is not a loopback address: pass --tls-ca, .* or --insecure"):
        options().parseOptions(words)
    for more in ["--insecure"], ["--tls-ca=a", "--tls-cert=b", "--tls-key=c"]:
        parsed = options()
        parsed.parseOptions([*words, *more])
        assert parsed["setup"].bind == bind


@pytest.mark.parametrize(
    ("words", "bind"),
    [
        (["--in-memory"], "127.0.0.1"),
        (["--in-memory", "--insecure"], "127.0.0.1"),
        (["--in-memory", "--listen", "localhost:1"], "127.0.0.1"),
        (CLUSTER, "127.0.0.1"),
        ([*CLUSTER, "--managers", "[::1]:1"], "::1"),
    ],
)
def test_a_server_listens_on_loopback_by_default(words: list[str], bind: str) -> None:
    options = Options()
    options.parseOptions(words)
    assert options["setup"].bind == bind


@pytest.mark.parametrize(
    ("options", "words"),
    [(Options, CLUSTER), (ManagerOptions, ["--servers", "h:1", "--backer", "d"])],
    ids=["server", "manager"],
)
def test_bind_requires_an_ip_address(options: Any, words: list[str]) -> None:
    with pytest.raises(usage.UsageError, match="--bind: 'localhost' is not an IP address, such as "):
        options().parseOptions([*words, "--bind", "localhost"])
    parsed = options()
    parsed.parseOptions([*words, "--bind", "0:0::1"])
    assert parsed["setup"].bind == "::1"
