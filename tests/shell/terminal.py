"""Runs a program on a pseudo-terminal."""

import contextlib
import fcntl
import os
import pty
import re
import select
import subprocess
import termios
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from tests.needs import need
from tests.processes import ROOT

SECONDS_MAX = 60.0


class Terminal:
    """A program running on its own pseudo-terminal."""

    def __init__(self, command: Sequence[str], home: Path | None) -> None:
        need("terminals")
        self._master, slave = pty.openpty()
        env = {**os.environ, "HOME": str(home), "TERM": "dumb"}
        if home is None:
            del env["HOME"], env["TERM"]
        self.process = subprocess.Popen(
            command,
            stdin=slave,
            stdout=slave,
            stderr=slave,
            cwd=ROOT,
            env=env,
            start_new_session=True,
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # so that Ctrl-C sends a signal
        )
        os.close(slave)
        self.shown = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            self.process.kill()
        self.process.wait()
        os.close(self._master)

    def hang_up(self) -> None:
        """Close the terminal, as closing its window does."""
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), self._master, inheritable=False)

    def type(self, text: str) -> None:
        """Type text; Enter is \\r."""
        unsent = text.encode()
        while unsent:
            unsent = unsent[os.write(self._master, unsent) :]

    def wait_for(self, pattern: str) -> str:
        """Wait for the pattern to appear in the output produced since the last call, and return that output."""
        deadline = time.monotonic() + SECONDS_MAX
        while not (match := re.search(pattern, self.shown)):
            ready, _, _ = select.select([self._master], [], [], max(0.0, deadline - time.monotonic()))
            assert ready, f"{pattern!r} did not appear in {self.shown!r}"
            self.shown += os.read(self._master, 65536).decode()
        seen, self.shown = self.shown[: match.end()], self.shown[match.end() :]
        return seen

    def read_rest(self) -> str:
        """Return the remaining output of a program that has exited."""
        with contextlib.suppress(OSError):  # Linux reports EOF as EIO
            while data := os.read(self._master, 65536):
                self.shown += data.decode()
        return self.shown
