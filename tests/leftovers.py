"""Kills the processes that a test run leaves behind, however the run ends.

Daemons lose their parent and leave its process group, so they are recognised by a variable in their environment. A
pytest that is killed cannot clean up, so that is the job of a separate process, which runs this module.
"""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

import psutil

MARK = "STARTED_BY_PYTEST_"
"""The variable's name, without the process id that follows. A worker adds its own to that of the main process."""


def watch() -> Callable[[], None]:
    """Have the processes that this one starts from now on killed when it exits, or calls the returned function."""
    command = [sys.executable, "-P", __file__, str(os.getpid())]
    watcher = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True)
    os.environ[f"{MARK}{os.getpid()}"] = "yes"

    def clean_up() -> None:
        watcher.communicate(b"\n")

    return clean_up


def kill_started_by(pid: int) -> None:
    """Kill the processes that have the mark of this pytest process, with their descendants and the caller's."""
    found: set[psutil.Process] = set()
    while new := _started_by(pid) - found:
        for process in new:
            with suppress(psutil.Error):
                process.suspend()  # so that it cannot start another
        found |= new
    for process in found:
        with suppress(psutil.Error):
            process.kill()


def _started_by(pid: int) -> set[psutil.Process]:
    found = set(psutil.Process().children(recursive=True))
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            if process not in found and process.pid != os.getpid() and f"{MARK}{pid}" in process.environ():
                found |= {process, *process.children(recursive=True)}
    return found


if __name__ == "__main__":
    sys.stdin.readline()
    kill_started_by(int(sys.argv[1]))
