"""Makes the `twistd` command report a daemon that does not start.

Without `-n`, twistd forks, and its first process, the launcher, waits for the daemon to start. On its own, it prints
only 100 bytes of an exception, and waits for ever if the daemon exits or crashes. So the launcher first reads a pipe of
ours. The daemon writes a line with its pid, and then either STARTED or its last message.
"""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from madkv.system.processes import may_own_pid_file
from madkv.system.small_files import read_text

STARTED = b"\0"


class Launcher:
    """Both ends of the pipe. Create it before twistd forks."""

    def __init__(self, crash_message: str, pid_file: Path | None) -> None:
        """`crash_message` is printed if the daemon exits without a message."""
        self._crash_message = crash_message
        self._pid_file = pid_file
        self._pid = os.getpid()
        self._reading, self._writing = os.pipe()
        self._is_waiting = True
        os.register_at_fork(after_in_parent=self._await_daemon)

    def _await_daemon(self) -> None:
        """In the launcher: return to twistd if the daemon starts, and exit otherwise."""
        if os.getpid() != self._pid:
            return
        os.close(self._writing)
        try:
            with open(self._reading, "rb") as pipe:
                pid = pipe.readline()
                outcome = pipe.read()
        except KeyboardInterrupt:
            os._exit(128 + signal.SIGINT)
        if not pid or outcome == STARTED:  # Without a pid, twistd itself has failed, and reports that.
            return
        remove_pid_file(self._pid_file, int(pid))
        with suppress(OSError):
            print(os.fsdecode(outcome) or self._crash_message, file=sys.__stderr__, flush=True)
        os._exit(1)

    def starting(self) -> None:
        """Report that the daemon's process exists."""
        os.close(self._reading)
        self._send(b"%d\n" % os.getpid())

    def failed(self, message: str) -> None:
        """Report why the daemon exits. The launcher waits for that exit, which releases the directory and ports."""
        self._send(os.fsencode(message))
        self._is_waiting = False

    def started(self) -> None:
        """Let the launcher exit with status 0."""
        if self._is_waiting:
            self._send(STARTED)
            self._is_waiting = False
            os.close(self._writing)

    def _send(self, message: bytes) -> None:
        if self._is_waiting:
            with suppress(BrokenPipeError):  # The user has interrupted the launcher.
                os.write(self._writing, message)


def remove_pid_file(path: Path | None, pid: int) -> None:
    """Remove a pid file, unless another process has taken it over."""
    with suppress(OSError, ValueError):
        if path is not None and int(read_text(path)) == pid:
            path.unlink()


def remove_stale_pid_file(path: Path) -> None:
    """Remove a pid file that a power cut has left blank, or whose number another process has got since the boot."""
    with suppress(OSError, ValueError):  # twistd reports it.
        if path.is_file():
            pid = read_text(path).strip("\0")
            if not pid or not may_own_pid_file(int(pid), path):
                path.unlink()
