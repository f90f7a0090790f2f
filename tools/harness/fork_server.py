"""Imports MadKV once, and then forks a process for each command that `forking` sends. It needs Linux.

It must have no reactor and no threads when it forks. Each command gets two processes: one runs it, and the other waits
for that one and reports its exit status. The command runs on the main thread's stack, so it exits as any program does.
"""

import ctypes
import gc
import io
import json
import os
import resource
import runpy
import signal
import socket
import sys
from importlib import import_module
from pathlib import Path
from typing import Any

MODULES = (
    "madkv.runtime.reactor",  # first, because it decides how Twisted is imported
    *("twisted.scripts.twistd", "madkv.cli", "madkv.runtime.epoll", "madkv.tap.server", "madkv.tap.manager"),
    *("madkv.machine.start", "madkv.machine.startup", "madkv.machine.machine", "madkv.gateway.service"),
    *("madkv.client.line", "madkv.monitor.metrics", "madkv.pki.authority", "madkv.rpc.tls"),
)
"""What most commands need. Each imports the rest for itself."""
FROM_TERMINALS = signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGTERM
"""These reach a whole process group, but concern only the commands."""


def main() -> None:
    """Serve the socket on stdin until it closes. In a forked process, run its command instead."""
    signal.pthread_sigmask(signal.SIG_BLOCK, FROM_TERMINALS)
    gc.disable()
    for name in MODULES:
        import_module(name)
    assert "twisted.internet.reactor" not in sys.modules, "each process must install a reactor of its own"
    assert len(os.listdir("/proc/self/task")) == 1, "a fork would lose the other threads"
    gc.freeze()
    gc.enable()

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
    with socket.socket(fileno=os.dup(0)) as requests:
        while descriptors := socket.recv_fds(requests, 1, 4)[1]:
            if not os.fork():
                break
            for descriptor in descriptors:
                os.close(descriptor)
        else:
            os._exit(0)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    _run(_fork_and_watch(*descriptors))


def _fork_and_watch(channel: int, *streams: int) -> list[str]:
    """Fork. Return the command in the child, and report the child's exit in the parent, which does not return."""
    with socket.socket(fileno=channel) as caller:
        with caller.makefile("rb") as file:
            request = json.load(file)
        if pid := os.fork():
            try:
                for descriptor in streams:
                    os.close(descriptor)
                _, status, usage = os.wait4(pid, 0)
                caller.send(b"%d %f" % (os.waitstatus_to_exitcode(status), usage.ru_utime + usage.ru_stime))
            finally:
                os._exit(0)
        _become(request, streams)
        caller.send(b"%d\n" % os.getpid())
    return list(request["command"])


def _become(request: dict[str, Any], streams: tuple[int, ...]) -> None:
    """Give this process what a new one would have got from the caller."""
    for number, descriptor in enumerate(streams):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.stdin, sys.stdout, sys.stderr = _reopened(sys.stdin), _reopened(sys.stdout), _reopened(sys.stderr)
    if request["start_new_session"]:
        os.setsid()
    os.chdir(request["cwd"])
    os.umask(request["umask"])
    os.environ.clear()
    os.environ.update(request["env"])
    for limit, values in request["limits"]:
        resource.setrlimit(limit, values)
    _show_command(request["command"])


def _reopened(stream: Any) -> io.TextIOWrapper:
    """Return a standard stream that suits the file behind its descriptor, which has changed."""
    number = stream.fileno()
    is_unbuffered = stream.write_through and number != 0
    binary: Any = open(number, "wb" if number else "rb", 0 if is_unbuffered else -1, closefd=False)  # noqa: SIM115
    getattr(binary, "raw", binary).name = stream.name
    by_line = not stream.write_through and (number == 2 or binary.isatty())
    return io.TextIOWrapper(binary, stream.encoding, stream.errors, "\n", by_line, stream.write_through)


def _show_command(command: list[str]) -> None:
    """Overwrite the command line that `ps` shows, by which nodes are found. A padding argument has made room."""
    start, end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:47])
    size = end - start
    ctypes.memmove(start, b"\0".join(map(os.fsencode, command))[: size - 1].ljust(size, b"\0"), size)


def _run(command: list[str]) -> None:
    """Run `python -m MODULE …` or `python SCRIPT …`."""
    sys.orig_argv = command
    signal.pthread_sigmask(signal.SIG_UNBLOCK, FROM_TERMINALS)
    if command[1] == "-m":
        sys.argv, sys.path[0] = command[2:], os.getcwd()
        runpy.run_module(command[2], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[0] = command[1:], os.path.dirname(command[1])
        runpy.run_path(command[1], run_name="__main__")


if __name__ == "__main__":
    main()
