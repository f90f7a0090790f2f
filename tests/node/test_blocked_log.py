"""Processes serve and exit while nothing reads their log."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from madkv import BlockingClient
from tests.processes import ROOT, TWISTD, StoreProcess, free_address, madkv_command
from tests.waiting import wait_until
from tools.harness.ports import free_port_range

pytestmark = pytest.mark.slow

SECONDS_MAX = 60.0


class FullPipe:
    """A named pipe without room. `descriptor` is a blocking one, as a process gets from its supervisor."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path)
        self.path = path
        self._own = os.open(path, os.O_RDWR | os.O_NONBLOCK)
        self.descriptor = os.open(path, os.O_WRONLY)
        self._text = b""
        with suppress(BlockingIOError):
            while True:
                os.write(self._own, b"\n" * 512)

    def wait_for(self, text: str) -> None:
        """Read until the text has come."""

        def has_come() -> bool:
            with suppress(BlockingIOError):
                self._text += os.read(self._own, 1 << 20)
            return text.encode() in self._text

        wait_until(has_come)

    def close(self) -> None:
        os.close(self._own)
        os.close(self.descriptor)


@pytest.fixture
def pipe(tmp_path: Path) -> Iterator[FullPipe]:
    pipe = FullPipe(tmp_path / "log")
    yield pipe
    pipe.close()


@contextmanager
def running(command: Sequence[str | Path], pipe: FullPipe) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, cwd=ROOT, stdout=pipe.descriptor, stderr=pipe.descriptor) as process:
        try:
            yield process
        finally:
            process.kill()


def assert_serves(address: str) -> None:
    """Each range delete is logged."""
    with BlockingClient(address, timeout=SECONDS_MAX / 3, notice=len) as store:
        for _ in range(2):
            store.put("a/1", "1")
            assert store.delete_range(prefix="a/") == 1


def server(address: str, directory: Path, *twistd: str | Path) -> list[str | Path]:
    return [TWISTD, *twistd, "madkv-start", address, "--dir", directory / "data"]


@pytest.mark.parametrize("words", [(), ("--partitions", "2")], ids=["one process", "child processes"])
def test_a_machine_serves_and_its_lines_arrive_later(pipe: FullPipe, tmp_path: Path, words: tuple[str, ...]) -> None:
    address = f"127.0.0.1:{free_port_range(3)}"
    with running(madkv_command("start", address, "--dir", tmp_path / "data", *words), pipe) as machine:
        assert_serves(address)
        assert os.get_blocking(pipe.descriptor), "other processes share its flags"
        pipe.wait_for("serving on")
        pipe.wait_for("a/")
        machine.terminate()
        assert machine.wait(SECONDS_MAX) == 0


def test_a_gateway_serves_and_exits(pipe: FullPipe, tmp_path: Path) -> None:
    host, port = free_address().split(":")

    def answers() -> bool:
        with socket.create_connection((host, int(port)), SECONDS_MAX / 3) as connection:
            connection.sendall(b"*2\r\n$4\r\nINCR\r\n$1\r\na\r\n")
            return connection.recv(1) == b":"

    with StoreProcess(tmp_path / "data") as store:
        command = madkv_command("gateway", "--prefix", "r/", "--listen", port, "--address", store.address)
        with running([*command, "--log-level", "debug"], pipe) as gateway:
            wait_until(answers, ignoring=(ConnectionRefusedError,))
            gateway.terminate()
            assert gateway.wait(SECONDS_MAX) == 0


def test_twistd_serves_and_exits_with_its_log_on_stdout(pipe: FullPipe, tmp_path: Path) -> None:
    with running(server(address := free_address(), tmp_path, "-n", "--pidfile="), pipe) as daemon:
        assert_serves(address)
        daemon.terminate()
        assert daemon.wait(SECONDS_MAX) == 0


def test_twistd_serves_while_syslog_is_blocked(pipe: FullPipe, tmp_path: Path) -> None:
    """The pipe stands in for the host's /dev/log, which is not ours to block."""
    code = "import os, syslog; syslog.syslog = lambda *words: os.write(1, f'syslog: {words[-1]}\\n'.encode()); "
    code += "from twisted.scripts.twistd import run; run()"
    _, *words = server(address := free_address(), tmp_path, "-n", "--pidfile=", "--syslog")
    with running([sys.executable, "-c", code, *words], pipe):
        assert_serves(address)
        pipe.wait_for("syslog: ")


def test_twistd_serves_in_the_background_and_its_log_file_gets_each_line_later(pipe: FullPipe, tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    command = server(address := free_address(), tmp_path, "--pidfile", pid_file, "--logfile", pipe.path)
    with running(command, pipe) as launcher:
        assert launcher.wait(SECONDS_MAX / 3) == 0
    daemon = psutil.Process(int(pid_file.read_text()))
    try:
        assert_serves(address)
        pipe.wait_for("starting up")
        daemon.send_signal(signal.SIGTERM)
        pipe.wait_for("Server Shut Down")
    finally:
        with suppress(psutil.NoSuchProcess):
            daemon.kill()


def test_a_refused_start_exits_although_its_reason_cannot_be_written(pipe: FullPipe, tmp_path: Path) -> None:
    with running(madkv_command("start", "--dir", tmp_path / "data", "--alone"), pipe) as machine:
        assert machine.wait(SECONDS_MAX / 3) == 1


def test_the_reason_for_a_fatal_exit_gets_out_behind_a_full_queue(pipe: FullPipe, tmp_path: Path) -> None:
    script = f"""
from pathlib import Path
from madkv.errors import MadKVError
from madkv.system import log_queue
from madkv.runtime.logs import begin_log
from madkv.node.process import Process

log_queue.LINES_MAX, log_queue.DRAIN_SECONDS_MAX = 10, {SECONDS_MAX}
begin_log(None, "json", "machine", bool)
process = Process("madkv start", None)
for number in range(1000):
    process.log.warn("a warning")
Path({str(tmp_path / "logged")!r}).touch()
process.fail(MadKVError("the disk is gone"))
"""
    with running([sys.executable, "-c", script], pipe) as process:
        wait_until((tmp_path / "logged").exists)
        pipe.wait_for('"message": "lines dropped because ')
        pipe.wait_for('"message": "the disk is gone"')
        assert process.wait(SECONDS_MAX) == 1
