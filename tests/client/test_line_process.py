"""The line client as a process: its arguments, Ctrl-C, and the loss of its reader or its server."""

import os
import pty
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator

import pytest

from madkv.limits import VALUE_BYTES_MAX
from tests.client.line_client import LineClient, command, run
from tests.needs import need, need_linux
from tests.processes import ROOT, ServerProcess, free_address

# --- The command line and the process ---------------------------------------------------------------------------------


def python_m(*arguments: str) -> subprocess.CompletedProcess[bytes]:
    everything = [sys.executable, "-m", "madkv.client", *arguments]
    return subprocess.run(everything, cwd=ROOT, capture_output=True, input=b"STOP\n", timeout=20)


@pytest.mark.parametrize("option", ["--help", "-h"])
def test_help_lists_the_options_and_commands(option: str) -> None:
    result = python_m(option)
    assert (result.returncode, result.stderr) == (0, b"")
    for word in (b"--server HOST:PORT", b"--managers HOST:PORT,", b"PUT <key> <value>", b"SCAN <start> <end>", b"STOP"):
        assert word in result.stdout


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("--server",),
        ("127.0.0.1:3777",),
        ("--server", "127.0.0.1:"),
        ("--server", "127.0.0.1:0"),
        ("--server", "127.0.0.1:65536"),
        ("--server", "127.0.0.1:http"),
        ("--server", ":3777"),
        ("--server", "127.0.0.1:1", "more"),
        ("--server=",),
        ("--port", "127.0.0.1:3777"),
        ("--managers",),
        ("--managers", ","),
        ("--managers", "127.0.0.1:3666,,"),
        ("--managers", "127.0.0.1:3666,127.0.0.1:3666"),
        ("--server", "127.0.0.1:1", "--managers", "127.0.0.1:2"),
    ],
    ids=" ".join,
)
def test_wrong_arguments_exit_with_status_2_and_one_line(arguments: tuple[str, ...]) -> None:
    result = python_m(*arguments)
    assert (result.returncode, result.stdout) == (2, b"")
    assert result.stderr.startswith(b"madkv: ") and result.stderr.count(b"\n") == 1


def test_the_server_option_works_with_and_without_an_equals_sign(server: ServerProcess) -> None:
    assert python_m(f"--server={server.address}").stdout == b"STOP\n"
    assert python_m("--server", f"localhost:{server.port}").stdout == b"STOP\n"


def test_a_terminal_gets_a_line_of_help(server: ServerProcess) -> None:
    """The help line goes to stderr, and only if stdin is a terminal. All other tests use pipes and never see it."""
    need("terminals")
    near, far = pty.openpty()
    try:
        os.write(near, b"STOP\n")
        result = subprocess.run(command(server.address), stdin=far, capture_output=True, cwd=ROOT, timeout=20)
    finally:
        os.close(far)
        os.close(near)
    assert (result.returncode, result.stdout) == (0, b"STOP\n")
    assert result.stderr.startswith(b"madkv: a client of %b; " % server.address.encode())
    assert b"STOP or Ctrl-D exits" in result.stderr and result.stderr.count(b"\n") == 1


@pytest.mark.parametrize("module", ["madkv.client.io.fast_path", "madkv.errors"])
def test_ctrl_c_during_start_up_exits_quietly_with_status_130(module: str) -> None:
    script = f"""
import runpy, sys
class Interruption:
    def find_spec(name, path, target=None):
        if name == {module!r}:
            raise KeyboardInterrupt
sys.meta_path.insert(0, Interruption)
sys.argv[1:] = ["--server", "127.0.0.1:1"]
runpy.run_module("madkv.client", run_name="__main__")
"""
    result = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, timeout=20)
    assert (result.returncode, result.stdout, result.stderr) == (130, b"", b"")


@pytest.mark.gate
def test_ctrl_c_exits_with_status_130_while_idle_or_waiting(server: ServerProcess) -> None:
    with LineClient(server.address) as idle, LineClient(free_address()) as waiting:
        assert idle.ask(b"GET c") == b"GET c null"
        waiting.send(b"GET c")
        waiting.wait_for_stderr(b"waiting for")
        for client in (idle, waiting):
            client.process.send_signal(signal.SIGINT)
        for client in (idle, waiting):
            assert client.wait() == 130
            assert b"Traceback" not in client.stderr()
            assert client.read_line() == b""


def test_the_server_does_not_get_the_errors_of_a_client_without_stderr(server: ServerProcess) -> None:
    """If stderr is closed, the first file opened reuses its descriptor, and that file would be the socket."""
    shell = f"{sys.executable} -m madkv.client --server {server.address} 2>&-"
    asked = b"PUT closed 1\nFROB\nGET closed\nSTOP\n"
    result = subprocess.run(["sh", "-c", shell], input=asked, capture_output=True, cwd=ROOT, timeout=20)
    assert (result.returncode, result.stdout) == (0, b"PUT closed not_found\nGET closed 1\nSTOP\n")


@pytest.mark.parametrize("closing", ["<&-", ">&-"])
def test_a_closed_stdin_or_stdout_is_refused(server: ServerProcess, closing: str) -> None:
    """A socket would reuse the closed descriptor, and the output would go to the server."""
    script = f'exec "$@" {closing}'
    result = subprocess.run(
        ["sh", "-c", script, "sh", *command(server.address)], input=b"PUT lacking 1\n", capture_output=True, cwd=ROOT
    )
    assert (result.returncode, result.stdout) == (1, b"")
    assert result.stderr == b"madkv: stdin and stdout must be open\n"
    assert run(server.address, b"GET lacking\n").stdout == b"GET lacking null\n"


def test_an_unwritable_stdout_exits_with_status_1_and_no_traceback(server: ServerProcess) -> None:
    need_linux("/dev/full")
    shell = f"{sys.executable} -m madkv.client --server {server.address} >/dev/full"
    result = subprocess.run(["sh", "-c", shell], input=b"STOP\n", capture_output=True, cwd=ROOT, timeout=20)
    assert (result.returncode, result.stdout) == (1, b"")
    assert b"Traceback" not in result.stderr and result.stderr.count(b"\n") <= 1


def test_it_imports_few_modules() -> None:
    """This includes modules imported by the first call, because they also delay the first response."""
    script = (
        "import sys; from madkv.client import __main__ as m\n"
        "import time; client = m._Client('127.0.0.1:1', None); client.path.loop.deadline = time.monotonic() + 0.01\n"
        "try: client.put(b'k', b'')\n"
        "except m.MadKVError: print(*sys.modules)"
    )
    loaded = subprocess.run(
        [sys.executable, "-E", "-S", "-c", script], cwd=ROOT, capture_output=True, text=True, timeout=20, check=True
    ).stdout.split()
    heavy = (
        "argparse asyncio attr attrs dataclasses encodings.idna inspect json logging re subprocess tempfile threading "
        "typing"
    )
    assert sorted({*heavy.split(), "twisted", "typing_extensions", "zope", "hypothesis", "random"} & set(loaded)) == []


# --- stdout is closed by its reader -----------------------------------------------------------------------------------


def test_the_client_exits_if_stdout_is_closed_while_it_is_idle(server: ServerProcess) -> None:
    with LineClient(server.address) as client:
        assert client.ask(b"GET gone") == b"GET gone null"
        client.close_stdout()
        assert client.wait() == 1
        assert b"Traceback" not in client.stderr()


def test_the_client_exits_if_stdout_is_closed_during_a_retry() -> None:
    with LineClient(free_address()) as client:
        client.send(b"PUT gone 1")
        client.wait_for_stderr(b"waiting for")
        client.close_stdout()
        assert client.wait() == 1
        assert client.stderr().count(b"\n") == 1


def test_the_client_exits_if_stdout_is_closed_during_a_long_answer(server: ServerProcess) -> None:
    value = b"v" * VALUE_BYTES_MAX
    with LineClient(server.address) as client:
        client.send(b"SWAP gone %b" % value, b"GET gone", b"GET gone")
        assert client.read_line().startswith(b"SWAP gone ")
        client.close_stdout()
        assert client.wait() == 1
        assert b"Traceback" not in client.stderr()


@pytest.fixture
def own_server() -> Iterator[ServerProcess]:
    with ServerProcess(listen=free_address()) as process:
        try:
            yield process
        finally:
            process.signal(signal.SIGCONT)


@pytest.mark.gate
def test_the_client_exits_if_stdout_is_closed_while_the_server_hangs(own_server: ServerProcess) -> None:
    with LineClient(own_server.address) as client, LineClient(own_server.address) as fresh:
        assert client.ask(b"GET gone") == b"GET gone null"
        own_server.signal(signal.SIGSTOP)
        client.send(b"PUT gone 1")
        fresh.send(b"PUT gone 1")  # the client connects, but its handshake gets no response
        client.close_stdout()
        fresh.close_stdout()
        assert client.wait() == 1
        assert fresh.wait() == 1
        assert client.stderr() == fresh.stderr() == b"", "a client that waits for its attempt to time out says so"


# --- The server is down -----------------------------------------------------------------------------------------------


@pytest.mark.gate
def test_the_client_waits_for_a_server_that_starts_later() -> None:
    address = free_address()
    with LineClient(address) as client:
        client.send(b"PUT late 1", b"GET late", b"STOP")
        client.wait_for_stderr(b"waiting for " + address.encode())
        with ServerProcess(listen=address):
            assert [client.read_line() for _ in range(3)] == [b"PUT late not_found", b"GET late 1", b"STOP"]
            assert client.wait() == 0
        assert client.stderr().count(b"\n") == 1


@pytest.mark.gate
def test_a_server_that_is_killed_and_started_again_is_empty() -> None:
    with ServerProcess(listen=free_address()) as first, LineClient(first.address) as client:
        address = first.address
        assert client.ask(b"PUT again 1") == b"PUT again not_found"
        first.signal(signal.SIGKILL)
        first.wait()
        client.send(b"SWAP again 2")
        client.wait_for_stderr(b"waiting for")
        with ServerProcess(listen=address):
            assert client.read_line() == b"SWAP again null"
            assert client.ask(b"GET again") == b"GET again 2"
            assert client.stderr().count(b"\n") == 1
            assert client.ask(b"STOP") == b"STOP"
            assert client.wait() == 0


@pytest.mark.gate
def test_the_client_continues_after_a_server_restart_between_two_calls() -> None:
    """The new session can have the same index as the old one. Only the server's boot id differs."""
    with ServerProcess(listen=free_address()) as first, LineClient(first.address) as client:
        for number in range(3):
            assert client.ask(b"PUT idle %d" % number).startswith(b"PUT idle ")
        first.signal(signal.SIGKILL)
        first.wait()
        with ServerProcess(listen=first.address):
            assert client.ask(b"PUT idle x") == b"PUT idle not_found"
            assert client.ask(b"SCAN a z") == b"SCAN a z BEGIN"
            assert [client.read_line(), client.read_line()] == [b"  idle x", b"SCAN END"]


@pytest.mark.gate
@pytest.mark.usefixtures("clock_without_stalls")
def test_stop_takes_ten_seconds_at_most_if_the_server_hangs_or_is_down(own_server: ServerProcess) -> None:
    with LineClient(own_server.address) as hanging, LineClient(free_address()) as alone:
        assert hanging.ask(b"PUT stop 1") == b"PUT stop not_found"
        own_server.signal(signal.SIGSTOP)
        begun = time.monotonic()
        for client in (hanging, alone):
            assert client.ask(b"STOP") == b"STOP"
            assert client.wait() == 0
        assert time.monotonic() - begun < 10


@pytest.mark.gate
def test_each_waiting_call_prints_one_notice(own_server: ServerProcess) -> None:
    """All retries of a call share one notice. The next call that waits prints another."""
    address = own_server.address
    with LineClient(address) as client:
        assert client.ask(b"GET said") == b"GET said null"
        own_server.stop()
        client.send(b"GET said")
        client.wait_for_stderr(b"waiting for")
        with ServerProcess(listen=address):
            assert client.read_line() == b"GET said null"
        client.send(b"GET said")
        with ServerProcess(listen=address):
            assert client.read_line() == b"GET said null"
        assert client.stderr().count(b"\n") == 2


def test_the_client_waits_at_a_port_that_speaks_another_protocol_and_says_why() -> None:
    """The client waits for a server at this address, says why, and prints nothing on stdout."""
    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        LineClient(f"127.0.0.1:{listening.getsockname()[1]}") as client,
    ):
        client.send(b"GET x")
        connection, _ = listening.accept()
        with connection:
            connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        client.wait_for_stderr(b"not an AMP box")
        client.close_stdout()
        assert client.wait() == 1
        assert client.stderr().count(b"\n") == 1


@pytest.mark.gate
def test_help_in_place_of_an_address_prints_the_usage() -> None:
    """This is how `just p1::client --help` invokes the client."""
    for words in (["--help"], ["--server", "--help"], ["--managers", "-h"]):
        done = subprocess.run([sys.executable, "-m", "madkv.client", *words], cwd=ROOT, capture_output=True, text=True)
        assert (done.returncode, done.stderr) == (0, "") and done.stdout.startswith("usage: ")
