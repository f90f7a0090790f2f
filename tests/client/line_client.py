"""Runs the line client as a process, either on a whole input (`run`) or interactively (`LineClient`)."""

import os
import select
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Self

from tests.processes import ROOT

SECONDS_MAX = 60.0


def command(address: str, option: str = "--server") -> list[str]:
    """Return the command that runs a line client."""
    return [sys.executable, "-m", "madkv.client", option, address]


def run(address: str, data: bytes, option: str = "--server") -> subprocess.CompletedProcess[bytes]:
    """Run a client to completion on this input."""
    return subprocess.run(command(address, option), input=data, capture_output=True, cwd=ROOT, timeout=SECONDS_MAX)


class LineClient:
    """A line client with its stdin and stdout piped to the test. Use it as a context manager."""

    def __init__(self, address: str, option: str = "--server", words: Sequence[str] = ()) -> None:
        """If given, `words` is the command to run instead of the line client."""
        self.process = subprocess.Popen(
            words or command(address, option),
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            bufsize=0,
        )
        assert self.process.stdin and self.process.stdout and self.process.stderr
        self._stdin, self._stdout, self._stderr = self.process.stdin, self.process.stdout, self.process.stderr
        self._received = b""
        self._said = b""
        self._has_said_all = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()
        for stream in (self._stdin, self._stdout, self._stderr):
            stream.close()

    def send(self, *lines: bytes) -> None:
        """Write lines to the client's stdin."""
        unsent = b"".join(line + b"\n" for line in lines)
        while unsent:  # The pipe is unbuffered, so a signal can cut a write short.
            unsent = unsent[self._stdin.write(unsent) :]

    def read_line(self, seconds: float = SECONDS_MAX) -> bytes:
        """Return the next stdout line without its terminator; b"" at EOF."""
        deadline = time.monotonic() + seconds
        while b"\n" not in self._received:
            ready, _, _ = select.select([self._stdout], [], [], max(0.0, deadline - time.monotonic()))
            assert ready, f"no answer within {seconds:g} seconds; stderr: {self.stderr()!r}"
            data = os.read(self._stdout.fileno(), 1 << 20)
            if not data:
                break
            self._received += data
        line, _, self._received = self._received.partition(b"\n")
        return line

    def ask(self, line: bytes) -> bytes:
        """Send one line, and return the first line of the response."""
        self.send(line)
        return self.read_line()

    def close_stdin(self) -> None:
        """Close the client's stdin."""
        self._stdin.close()

    def close_stdout(self) -> None:
        """Close the read end of the client's stdout."""
        self._stdout.close()

    def stderr(self) -> bytes:
        """Return the client's stderr output so far."""
        while self._read_stderr(0):
            pass
        return self._said

    def _read_stderr(self, seconds: float) -> bool:
        """Wait up to `seconds` for data or EOF on stderr. Return False on a timeout."""
        if self._has_said_all or not select.select([self._stderr], [], [], seconds)[0]:
            return False
        data = os.read(self._stderr.fileno(), 1 << 16)
        self._said += data
        self._has_said_all = not data
        return True

    def wait(self, seconds: float = SECONDS_MAX) -> int:
        """Wait for the process to exit, and return its status."""
        return self.process.wait(seconds)

    def wait_for_stderr(self, text: bytes) -> None:
        """Wait until the client's stderr contains `text`."""
        deadline = time.monotonic() + SECONDS_MAX
        while text not in self._said:
            came = self._read_stderr(max(0.0, deadline - time.monotonic()))
            assert came, f"stderr does not contain {text!r}: {self._said!r}"
