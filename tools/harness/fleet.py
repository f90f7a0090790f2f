"""Runs many line clients as subprocesses, and multiplexes their pipes in one loop.

Each client is started by a command such as `just p1::client ADDRESS`, in its own process group. It reads one call at a
time from stdin and replies on stdout. A SCAN reply ends with the line `SCAN END`; any other reply is one line.

A call is timed from just before its line is written until just after the last byte of the reply is read.
"""

import fcntl
import os
import selectors
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple, Self

from tools.common.entry_point import complain
from tools.common.transcript import Progress
from tools.linearizability.lines import show

STOP_SECONDS = 10.0
"""Time allowed for a client to reply to STOP, and again for it to exit."""
READ_BYTES = 120 * 1024
"""The size of one read, and of the stdout pipe, which then holds any reply of YCSB. From 128 KiB on, glibc would map
the buffer anew for each read, however short.
"""
STDERR_BYTES_KEPT = 4096
SCAN_END = b"\nSCAN END\n"
WAITING = "waiting for"
"""Identifies the stderr line of a client that gets no response."""


class Completion(NamedTuple):
    """A completed call. `reply` excludes the final newline, and is None if the client exited instead."""

    client: int
    called_ns: int
    returned_ns: int
    reply: bytes | None


class ClientProcess:
    """A line client: its process, its pipes and its current call."""

    def __init__(self, number: int, command: Sequence[str]) -> None:
        self.number = number
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )
        assert self.process.stdin and self.process.stdout and self.process.stderr
        self.stdin_fd = self.process.stdin.fileno()
        self.stdout_fd = self.process.stdout.fileno()
        self.stderr_fd = self.process.stderr.fileno()
        with suppress(AttributeError, OSError):  # only Linux resizes pipes, and only within the user's quota
            fcntl.fcntl(self.stdout_fd, fcntl.F_SETPIPE_SZ, READ_BYTES)
        self.stderr_tail = b""
        self.pending = False
        self.scanning = False
        self.called_ns = 0
        self.received: list[bytes] = []
        self.tail = b""
        self.stray = b""
        """The client's most recent unsolicited output on stdout."""
        self.ended = False

    @property
    def stderr_lines(self) -> list[str]:
        """The client's most recent stderr lines."""
        return self.stderr_tail.decode(errors="backslashreplace").splitlines()

    def log_tail(self) -> str:
        """Format the last stderr lines as a suffix for an error message, or return an empty string."""
        return "; stderr: " + " / ".join(self.stderr_lines[-3:]) if self.stderr_lines else ""

    def kill(self) -> None:
        """Kill the whole process group, because the recipe runs a shell, which runs the client."""
        if self.process.returncode is None:
            try:
                os.killpg(self.process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass


class Fleet:
    """Line clients numbered from 0, usually all started by the same command.

    Unless `expected_to_wait` is set, the first report of an unreachable service is forwarded to stderr.
    """

    def __init__(self, command: Sequence[str], count: int, expected_to_wait: bool = False) -> None:
        self._selector = selectors.DefaultSelector()
        """Watches stdout and stderr of all running clients; each key's data is the client."""
        self.clients: list[ClientProcess] = []
        recipe = next((word for word in command if word.endswith("::client")), "")
        self._hint = f" (`./justw {recipe.removesuffix('client')}service` starts a service)" if recipe else ""
        self._waiting_reported = expected_to_wait
        self._command = command
        try:
            for _ in range(count):
                self.add()
        except BaseException:
            self.stop(grace_seconds=0)
            raise

    def add(self, command: Sequence[str] | None = None) -> ClientProcess:
        """Start another client, with the default command or with `command`."""
        client = ClientProcess(len(self.clients), self._command if command is None else command)
        for fd in (client.stdout_fd, client.stderr_fd):
            self._selector.register(fd, selectors.EVENT_READ, client)
        self.clients.append(client)
        return client

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.stop(grace_seconds=STOP_SECONDS if error is None else 0)

    def send(self, number: int, line: bytes) -> None:
        """Send a line, given without its newline, to an idle client, and start timing the call."""
        client = self.clients[number]
        assert not client.pending, "one call at a time"
        client.pending = True
        client.scanning = line.startswith(b"SCAN ")
        data = line + b"\n"
        client.called_ns = time.monotonic_ns()
        try:
            written = os.write(client.stdin_fd, data)
            while written < len(data):
                written += os.write(client.stdin_fd, data[written:])
        except BrokenPipeError:
            pass  # the client has exited; EOF on its stdout will complete the call

    def wait(self, timeout_seconds: float) -> list[Completion]:
        """Return the completed calls, or an empty list on timeout. The reply of a client that exited is None."""
        completions: list[Completion] = []
        for (_, fd, _, client), _ in self._selector.select(timeout_seconds):
            is_stdout = fd == client.stdout_fd
            data = os.read(fd, READ_BYTES)
            if not data:
                self._selector.unregister(fd)
                if is_stdout:
                    client.ended = True
                    if client.pending:
                        client.pending = False
                        completions.append(Completion(client.number, client.called_ns, time.monotonic_ns(), None))
            elif not is_stdout:
                client.stderr_tail = (client.stderr_tail + data)[-STDERR_BYTES_KEPT:]
                if not self._waiting_reported and data.endswith(b"\n"):
                    self._report_waiting(client)
            else:
                self._received(client, data, completions)
        return completions

    def _report_waiting(self, client: ClientProcess) -> None:
        """Forward the first report of an unreachable service. Otherwise the run could hang silently forever."""
        for line in client.stderr_lines:
            if WAITING in line:
                self._waiting_reported = True
                Progress().clear()
                complain(f"{line}{self._hint}")
                return

    def _received(self, client: ClientProcess, data: bytes, completions: list[Completion]) -> None:
        now_ns = time.monotonic_ns()
        if not client.received and data.endswith(b"\n") and not client.scanning and client.pending:
            client.pending = False
            completions.append(Completion(client.number, client.called_ns, now_ns, data[:-1]))
            return
        client.received.append(data)
        if client.scanning and len(client.received) == 1 and (line_end := data.find(b"\n")) >= 0:
            client.scanning = data.endswith(b" BEGIN", 0, line_end)  # otherwise this is not a SCAN reply
        if client.scanning:
            # The end marker may arrive in two reads. Data after it stays in the reply, which is then malformed.
            is_complete = data.endswith(SCAN_END) or SCAN_END in data or SCAN_END in client.tail + data[: len(SCAN_END)]
            client.tail = (client.tail + data[-len(SCAN_END) :])[-len(SCAN_END) :]
        else:
            is_complete = data.endswith(b"\n")
        if not is_complete:
            return
        client.tail = b""
        reply = b"".join(client.received)
        client.received.clear()
        if client.pending:
            client.pending = False
            completions.append(Completion(client.number, client.called_ns, now_ns, reply.removesuffix(b"\n")))
        else:
            client.stray = reply

    def _reap(self, client: ClientProcess) -> None:
        client.kill()
        client.process.wait()
        for fd in (client.stdout_fd, client.stderr_fd):
            if fd in (self._selector.get_map() or ()):  # a closed selector has no map
                self._selector.unregister(fd)
        for pipe in (client.process.stdin, client.process.stdout, client.process.stderr):
            assert pipe
            try:
                pipe.close()
            except OSError:
                pass
        client.ended = True

    def dismiss(self, answer_seconds: float = STOP_SECONDS) -> dict[int, str]:
        """Send STOP to all clients. Each must echo it, write nothing else and exit with status 0.

        Return the problems by client number. Clients that do not exit are killed.
        """
        problems: dict[int, str] = {}
        for client in self.clients:
            self.send(client.number, b"STOP")
        deadline = time.monotonic() + answer_seconds
        while any(client.pending and not client.ended for client in self.clients) and time.monotonic() < deadline:
            for number, _, _, reply in self.wait(max(0.0, deadline - time.monotonic())):
                if reply != b"STOP":
                    problems[number] = f"answered STOP with {'nothing' if reply is None else show(reply)}"
        for client in self.clients:
            if client.pending:
                reason = "it had already exited" if client.ended else f"timed out after {answer_seconds:g} s"
                problems[client.number] = f"did not answer STOP: {reason}"
                client.kill()
        for client, status in zip(self.clients, self.stop(), strict=True):
            if status:
                problems.setdefault(client.number, f"exited with status {status} after STOP")
            elif client.stray:
                problems.setdefault(client.number, f"unsolicited output: {show(client.stray)}")
        return {number: problem + self.clients[number].log_tail() for number, problem in sorted(problems.items())}

    def stop(self, grace_seconds: float = STOP_SECONDS) -> list[int]:
        """Close every client's stdin, wait for the clients to exit, and kill the remaining ones.

        Return the exit statuses, which are negative for signals.
        """
        for client in self.clients:
            if client.process.stdin and not client.process.stdin.closed:
                try:
                    client.process.stdin.close()
                except OSError:
                    pass
        deadline = time.monotonic() + grace_seconds
        for client in self.clients:
            try:
                client.process.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                client.kill()
        if self._selector.get_map():
            self.wait(0)  # drain their remaining output
        for client in self.clients:
            self._reap(client)
        self._selector.close()
        return [client.process.returncode for client in self.clients]
