"""Daemons on systems without Linux-only APIs, such as macOS."""

import resource
import sys
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from madkv.node.process import raise_file_limit
from madkv.system.ports import free_ports
from tests.node.portable import OPEN_FILES_MAX
from tests.processes import Process

TWISTD = (sys.executable, "-m", "tests.node.portable", "-n", "--pidfile=")


@pytest.mark.gate
def test_an_in_memory_server_runs_without_linux_apis() -> None:
    with Process([*TWISTD, "madkv-server", "--in-memory", "--listen", "127.0.0.1:0"]) as server:
        server.wait_for("PollReactor")
        server.wait_for(f"{OPEN_FILES_MAX:,} open files allow 9,664 client connections")
        with BlockingClient(server.wait_for(r"serving clients on (\S+)")[1]) as client:
            assert client.put(b"k", b"1") is False
            assert client.swap(b"k", b"2") == b"1"
            assert client.scan(b"", b"z") == [(b"k", b"2")]
        assert server.stop() == 0


@pytest.mark.gate
def test_a_cluster_runs_without_linux_apis(tmp_path: Path) -> None:
    """One manager and one server, each with its own directory. The server is then restarted."""
    api_port, manager_port = free_ports(2)
    managers = f"127.0.0.1:{manager_port}"
    place = ("--servers", f"127.0.0.1:{api_port}", "--man-port", str(manager_port), "--backer", str(tmp_path / "m"))
    server = [*TWISTD, "madkv-server", "--managers", managers, "--api-port", str(api_port)]
    server += ["--backer", str(tmp_path / "s0")]
    with Process([*TWISTD, "madkv-manager", *place]):
        with Process(server) as first, BlockingClient(managers=managers) as client:
            assert client.put(b"k", b"1") is False
            assert first.stop() == 0
        with Process(server), BlockingClient(managers=managers) as client:
            assert client.get(b"k") == b"1"


@pytest.mark.parametrize(
    ("soft", "most", "allowed"),
    [
        (256, 100_000, 12_576),
        (256, 12_000, 10_240),
        (20_000, 12_000, 20_000),
        (11_000, 12_000, 11_000),
        (256, 100, 256),
    ],
)
def test_the_file_limit_is_raised_under_an_infinite_hard_limit(
    monkeypatch: pytest.MonkeyPatch, soft: int, most: int, allowed: int
) -> None:
    """macOS reports an infinite hard limit for every process; `most` is the real one."""
    limit = soft, resource.RLIM_INFINITY

    def setrlimit(which: int, limits: tuple[int, int]) -> None:
        nonlocal limit
        if not 0 <= limits[0] <= most:
            raise ValueError("current limit exceeds maximum limit")
        limit = limits

    monkeypatch.setattr(resource, "getrlimit", lambda which: limit)
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    assert raise_file_limit(12_576) == allowed
    assert limit == (allowed, resource.RLIM_INFINITY)
