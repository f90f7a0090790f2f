"""Terminates a command and all its descendants.

On Linux this includes orphans, provided that `adopt_orphans` was called before the command started. Elsewhere it covers
processes whose parents are still running, and the command's process group.
"""

import os
import signal
import subprocess
import sys
import time

from madkv.client.io.system import monotonic_seconds

POLL_SECONDS = 0.05
_SET_CHILD_SUBREAPER = 36
"""From <linux/prctl.h>."""


def adopt_orphans() -> None:
    """Make this process a subreaper, which inherits its orphaned descendants, where the system supports that."""
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def terminate_tree(command: int, kill_at: float) -> list[int]:
    """Terminate the process `command`, its process group, their descendants, and this process's descendants.

    Each process receives SIGTERM, and then SIGKILL if it is still running when `monotonic_seconds` reaches `kill_at`.
    Return the pids of any survivors, which can only be processes of another user.
    """
    tree = _Tree(command)
    signalled: set[int] = set()
    while (left := tree.scan()) and (seconds := kill_at - monotonic_seconds()) > 0:
        for pid in left:
            if pid not in signalled:
                _send(pid, signal.SIGTERM)
                _send(pid, signal.SIGCONT)  # a stopped process would handle SIGTERM too late
        signalled.update(left)
        time.sleep(min(POLL_SECONDS, seconds))
    while left := tree.scan():
        if not sum(_send(pid, signal.SIGKILL) for pid in left):
            return sorted(left)
        time.sleep(POLL_SECONDS / 10)
    return []


class _Tree:
    """The processes to terminate. Once found, a process stays in the set even if its parent exits."""

    def __init__(self, command: int) -> None:
        self._command = command
        self._found = {command}

    def scan(self) -> list[int]:
        """Return the live processes, parents first.

        If a child were killed before its parent, a shell script would move on to its next command.
        """
        running = _running()
        own = os.getpid()
        self._found &= running.keys()
        while more := {
            pid
            for pid, (parent, group) in running.items()
            if pid not in self._found and (parent == own or parent in self._found or group == self._command)
        }:
            self._found |= more

        ordered: list[int] = []
        left = set(self._found)
        while left:
            first = {pid for pid in left if running[pid][0] not in left} or left
            ordered += first
            left = left - first
        return ordered


def _send(pid: int, number: int) -> bool:
    """Send a signal. Return whether the process exists and belongs to this user."""
    try:
        os.kill(pid, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


def _running() -> dict[int, tuple[int, int]]:
    """Return the parent and process group of each live process."""
    return _listed_by_linux() if os.path.exists("/proc/self/stat") else _listed_by_ps()


def _listed_by_linux() -> dict[int, tuple[int, int]]:
    found = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", "rb") as file:
                state, parent, group = file.read().rpartition(b")")[2].split(None, 3)[:3]
        except OSError:  # it has just exited
            continue
        if state != b"Z":
            found[int(name)] = int(parent), int(group)
    return found


def _listed_by_ps() -> dict[int, tuple[int, int]]:
    found = {}
    with subprocess.Popen(["ps", "-A", "-o", "pid=,ppid=,pgid=,stat="], stdout=subprocess.PIPE, text=True) as listing:
        assert listing.stdout is not None
        for line in listing.stdout:
            pid, parent, group, state = line.split(None, 3)
            if not state.startswith("Z") and int(pid) != listing.pid:
                found[int(pid)] = int(parent), int(group)
    return found
