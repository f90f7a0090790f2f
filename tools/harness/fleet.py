"""Runs many line clients as processes, and exchanges lines with all of them in one loop.

Each client is started by a command, such as `just p1::client ADDRESS`, in its own process group. It reads one call at a
time from stdin, and answers on stdout. An answer to SCAN ends with the line `SCAN END`; any other answer is one line.
The time of a call starts just before its line is written to the pipe, and ends just after the last part of the answer
was read.
"""

import os
import selectors
import signal
import subprocess
import time
from collections.abc import Sequence
from typing import NamedTuple, Self

from tools.common.entry_point import complain
from tools.common.transcript import Progress
from tools.linearizability.lines import show

STOP_SECONDS = 10.0
"""How long a client may take to answer STOP, and again to exit."""
READ_BYTES = 1 << 16
"""The size of a pipe's buffer. A larger one here would cost page faults at each read, even of a few bytes."""
STDERR_BYTES_KEPT = 4096
SCAN_END = b"\nSCAN END\n"
WAITING = "waiting for"
"""A part of the line that a client writes to stderr if it gets no answer."""


class Completion(NamedTuple):
    """A finished call. `reply` is the answer without its last newline, or None if the client has ended instead."""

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
        self.stderr_tail = b""
        self.pending = False
        self.scanning = False
        self.called_ns = 0
        self.received: list[bytes] = []
        self.tail = b""
        self.stray = b""
        """The last data that the client wrote to stdout without a call."""
        self.ended = False

    @property
    def said(self) -> list[str]:
        """Return the last lines that the client wrote to stderr."""
        return self.stderr_tail.decode(errors="backslashreplace").splitlines()

    def log_tail(self) -> str:
        """Return the last lines from stderr, as the end of a message about the client; empty if there are none."""
        return "; its last words: " + " / ".join(self.said[-3:]) if self.said else ""

    def kill(self) -> None:
        """Kill the whole process group, because the recipe runs a shell, which runs the client."""
        if self.process.returncode is None:
            try:
                os.killpg(self.process.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass


class Fleet:
    """Line clients with the numbers from 0 on, usually all started with the same command.

    If a client waits for an unreachable service, this prints a line to stderr, once. With `expected_to_wait`, it does
    not.
    """

    def __init__(self, command: Sequence[str], count: int, expected_to_wait: bool = False) -> None:
        self._selector = selectors.DefaultSelector()
        """Stdout and stderr of all clients that still run, with the client as their data."""
        self.clients: list[ClientProcess] = []
        recipe = next((word for word in command if word.endswith("::client")), "")
        self._hint = f" (`./justw {recipe.removesuffix('client')}service` starts a service)" if recipe else ""
        self._waiting_is_told = expected_to_wait
        self._command = command
        try:
            for _ in range(count):
                self.add()
        except BaseException:
            self.stop(grace_seconds=0)
            raise

    def add(self, command: Sequence[str] | None = None) -> ClientProcess:
        """Start another client, by the same command as the others or by `command`."""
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
        """Send a line, given without its newline, to a client without a current call. The call's time starts here."""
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
            pass  # the client has ended, and the end of its stdout will complete the call

    def wait(self, timeout_seconds: float) -> list[Completion]:
        """Return the calls that have completed; empty after a time-out. If a client has ended, its reply is None."""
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
                if not self._waiting_is_told and data.endswith(b"\n"):
                    self._tell_waiting(client)
            else:
                self._received(client, data, completions)
        return completions

    def _tell_waiting(self, client: ClientProcess) -> None:
        """Print the line of the first client that waits. Otherwise all might wait for ever without any message."""
        for line in client.said:
            if WAITING in line:
                self._waiting_is_told = True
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
        if client.scanning and len(client.received) == 1 and b"\n" in data:
            client.scanning = data.partition(b"\n")[0].endswith(b" BEGIN")  # otherwise this is not an answer to a SCAN
        if client.scanning:
            # The end marker may arrive in two reads. Data after it stays in the reply, which is then malformed.
            has_ended = SCAN_END in data or SCAN_END in client.tail + data[: len(SCAN_END)]
            client.tail = (client.tail + data[-len(SCAN_END) :])[-len(SCAN_END) :]
        else:
            has_ended = data.endswith(b"\n")
        if not has_ended:
            return
        client.tail = b""
        reply = b"".join(client.received)
        client.received.clear()
        if client.pending:
            client.pending = False
            completions.append(Completion(client.number, client.called_ns, now_ns, reply.removesuffix(b"\n")))
        else:
            client.stray = reply

    def _end(self, client: ClientProcess) -> None:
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
        """End all clients with STOP. Each must answer it, write nothing else, and exit with 0.

        Return the faults by the client's number; empty if there are none. Clients that do not end are killed.
        """
        faults: dict[int, str] = {}
        for client in self.clients:
            self.send(client.number, b"STOP")
        deadline = time.monotonic() + answer_seconds
        while any(client.pending and not client.ended for client in self.clients) and time.monotonic() < deadline:
            for number, _, _, reply in self.wait(max(0.0, deadline - time.monotonic())):
                if reply != b"STOP":
                    faults[number] = f"answered STOP with {'nothing' if reply is None else show(reply)}"
        for client in self.clients:
            if client.pending:
                when = "it had ended before" if client.ended else f"{answer_seconds:g} s were not enough"
                faults[client.number] = f"did not answer STOP: {when}"
                client.kill()
        for client, status in zip(self.clients, self.stop(), strict=True):
            if status:
                faults.setdefault(client.number, f"exited with status {status} after STOP")
            elif client.stray:
                faults.setdefault(client.number, f"wrote unasked: {show(client.stray)}")
        return {number: fault + self.clients[number].log_tail() for number, fault in sorted(faults.items())}

    def stop(self, grace_seconds: float = STOP_SECONDS) -> list[int]:
        """Close the stdin of all clients, wait for them, and kill those that are left.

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
            self.wait(0)  # read their last output
        for client in self.clients:
            self._end(client)
        self._selector.close()
        return [client.process.returncode for client in self.clients]
