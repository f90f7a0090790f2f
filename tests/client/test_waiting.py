"""How the blocking client waits for sockets, with and without `select.poll`."""

import os
import resource
import select
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from madkv.client.blocking import BlockingClient
from madkv.client.io.system import GONE, READABLE, UNKNOWN, WRITABLE, SelectPoll, reports_reader_loss
from tests.client.line_client import LineClient
from tests.needs import need
from tests.processes import ROOT, ServerProcess


@pytest.fixture(params=[select.poll, SelectPoll], ids=["poll", "select"])
def poll(request: pytest.FixtureRequest) -> Any:
    return request.param()


@pytest.fixture
def pair() -> Iterator[tuple[socket.socket, socket.socket]]:
    one, other = socket.socketpair()
    with one, other:
        yield one, other


def test_poll_reports_when_a_socket_is_readable_or_writable(
    poll: Any, pair: tuple[socket.socket, socket.socket]
) -> None:
    one, other = pair
    poll.register(one.fileno(), READABLE)
    assert poll.poll(0) == []
    poll.register(one.fileno(), READABLE | WRITABLE)
    assert poll.poll(0) == [(one.fileno(), WRITABLE)]
    other.send(b"x")
    assert poll.poll() == [(one.fileno(), READABLE | WRITABLE)]


def test_poll_reports_a_pipe_that_has_lost_its_reader(poll: Any) -> None:
    reading, writing = os.pipe()
    try:
        poll.register(writing, 0)
        assert poll.poll(0) == []
        os.write(writing, b"not read yet")
        assert poll.poll(0) == []
    finally:
        os.close(reading)
    ((fd, events),) = poll.poll(1000)
    os.close(writing)
    assert fd == writing and events & GONE


def test_input_does_not_mean_that_the_reader_is_gone(poll: Any, pair: tuple[socket.socket, socket.socket]) -> None:
    """A terminal or a socket can be both stdin and stdout."""
    one, other = pair
    poll.register(one.fileno(), 0)
    other.send(b"x")
    assert poll.poll(0) == []


def test_a_system_that_cannot_report_lost_readers_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    """On macOS, `poll` returns POLLNVAL for /dev/null. This does not mean that the reader has closed it."""

    class PollOfMacOS(SelectPoll):
        def poll(self, milliseconds: float | None = None) -> list[tuple[int, int]]:
            return [(1, UNKNOWN)]

    assert reports_reader_loss(1)
    monkeypatch.setattr(select, "poll", PollOfMacOS)
    assert not reports_reader_loss(1)


def test_the_blocking_client_works_without_poll(server: ServerProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """`eventlet.monkey_patch()` removes `select.poll`."""
    monkeypatch.delattr(select, "poll")
    value = b"v" * 1_000_000  # more than fits in a single send
    with BlockingClient(server.address) as client:
        client.put(b"no.poll", value)
        assert client.get(b"no.poll") == value
        assert client.delete(b"no.poll") is True


def test_the_line_client_works_without_poll(server: ServerProcess) -> None:
    script = "import runpy, select; del select.poll; runpy.run_module('madkv.client', run_name='__main__')"
    command = [sys.executable, "-c", script, "--server", server.address]
    done = subprocess.run(command, input=b"GET no.poll\nSTOP\n", capture_output=True, cwd=ROOT, timeout=20)
    assert (done.returncode, done.stdout, done.stderr) == (0, b"GET no.poll null\nSTOP\n", b"")
    with LineClient(server.address, words=command) as client:
        assert client.ask(b"GET no.poll") == b"GET no.poll null"
        client.close_stdout()
        assert client.wait() == 1


def test_the_client_works_with_file_descriptors_above_1023(server: ServerProcess) -> None:
    need("open files")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2000), hard))
    with ExitStack() as stack:
        while (fd := os.open(os.devnull, os.O_RDONLY)) < 1024:
            stack.callback(os.close, fd)
        stack.callback(os.close, fd)
        client = stack.enter_context(BlockingClient(server.address))
        assert client.get(b"many.files") is None
