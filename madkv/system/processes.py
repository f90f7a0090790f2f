"""Finds and stops node processes, for `madkv cluster` and for the children of `madkv start`.

A node is found by the data directory on its command line. This avoids pid files, which can go stale, and finds a node
even if the command that started it was killed immediately afterwards. psutil would save no lines here, and every
`madkv cluster` command would wait for its import.
"""

import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

EXIT_POLL_SECONDS = 0.01
PROC = Path("/proc")
_NODE = re.compile(r"\0madkv-(?:manager|server)\0(?:.*\0)?--backer\0([^\0]+)", re.DOTALL)
_NODE_IN_PS = re.compile(r" madkv-(?:manager|server) (?:.* )?--backer (.+?)(?: --.*)?$", re.DOTALL)
_TWISTD = re.compile(r"twistd|madkv-(?:manager|server)")
_PID_FILE = re.compile(r"\0--pi[dfile]*[=\0]([^\0]*)")  # twistd accepts abbreviated options


def find_nodes() -> dict[str, int]:
    """Return the process id of each node on this machine, keyed by the real path of its directory."""
    return {directory: pid for pid, line in _command_lines() if (directory := _directory(pid, line))}


def may_own_pid_file(pid: int, path: Path) -> bool:
    """Return False if process `pid` is certainly not the twistd daemon that wrote this pid file."""
    if pid in (os.getpid(), os.getppid()):
        return False
    line = dict(_command_lines(pid)).get(pid)
    if line is None:  # It may be hidden from this user.
        return True
    if not _TWISTD.search(line):
        return False
    # Daemons that start together get similar numbers at each boot, so this may be a sibling with another pid file.
    try:
        directory = (PROC / str(pid) / "cwd").readlink()
    except OSError:
        return True
    named = _PID_FILE.findall(line)
    its_file = named[-1] if named else "twistd.pid"
    return os.path.realpath(directory / its_file) == os.path.realpath(path)


class FoundProcess:
    """A node started by another process. It implements the part of `subprocess.Popen` that `Cluster` uses."""

    def __init__(self, pid: int, directory: str) -> None:
        self.pid = pid
        self._directory = directory

    def poll(self) -> int | None:
        """Return None while the node is running, and -1 afterwards. Only its parent knows the real exit status."""
        lines = dict(_command_lines(self.pid))
        if _directory(self.pid, lines.get(self.pid, "")) == self._directory:
            return None
        try:
            # A thread blocked on disk I/O still holds the directory lock after the command line has disappeared.
            return -1 if lines.get(self.pid) or len(os.listdir(PROC / str(self.pid) / "task")) < 2 else None
        except OSError:
            return -1

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal, if the node is still running."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


AnyProcess = subprocess.Popen[bytes] | FoundProcess


def stop_processes(processes: Sequence[AnyProcess], number: signal.Signals, seconds: float) -> bool:
    """Signal all processes at once, and kill those that are alive after `seconds`.

    Return True if all exited in time, so that none had to be killed.
    """
    for with_signal in (number, signal.SIGCONT):  # a paused process exits only once it is resumed
        for process in processes:
            process.send_signal(with_signal)
    alive = _wait(processes, seconds)
    for process in alive:
        process.send_signal(signal.SIGKILL)
    _wait(alive, seconds)
    return not alive


def _wait(processes: Sequence[AnyProcess], seconds: float) -> list[AnyProcess]:
    """Wait up to `seconds` for the processes to exit. Return those that are still alive."""
    deadline = time.monotonic() + seconds
    while (alive := [process for process in processes if process.poll() is None]) and time.monotonic() < deadline:
        time.sleep(EXIT_POLL_SECONDS)  # `wait` works only for child processes, and some nodes are not our children
    return alive


def _directory(pid: int, line: str) -> str:
    """Return the real path of a node process's directory; empty if the process is not a node."""
    pattern = _NODE if "\0" in line else _NODE_IN_PS  # The spaces in a shell's script do not separate arguments.
    match = pattern.search(line) if "--backer" in line else None
    return os.path.realpath(match[1]) if match and _sees(pid, os.path.dirname(match[1])) else ""


def _sees(pid: int, path: str) -> bool:
    """Return whether `path` refers to the same directory in process `pid`, which may be in a container."""
    theirs = f"{PROC}/{pid}/root"
    try:
        return not os.path.lexists(theirs) or os.path.samefile(theirs + path, path)
    except OSError:  # the directory does not exist, or the process belongs to another user
        return False


def _command_lines(*pids: int) -> Iterator[tuple[int, str]]:
    """Yield the command lines of the given processes, or of all processes. A zombie's command line is empty.

    Arguments are separated by NUL, since they may contain spaces. Without /proc they are separated by spaces.
    """
    if (PROC / "self" / "cmdline").exists():
        for pid in pids or [int(each.name) for each in PROC.iterdir() if each.name.isdigit()]:
            try:
                words = (PROC / str(pid) / "cmdline").read_bytes()
            except OSError:  # the process has exited
                continue
            yield pid, os.fsdecode(words).rstrip("\0")
        return
    which = ["-p", ",".join(map(str, pids))] if pids else ["-A"]
    listed = subprocess.run(["ps", *which, "-ww", "-o", "pid=,command="], capture_output=True, check=False).stdout
    for row in os.fsdecode(listed).splitlines():
        pid_text, _, line = row.strip().partition(" ")
        yield int(pid_text), line
