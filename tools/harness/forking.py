"""`popen` and `run` start processes as `subprocess` does, but fork MadKV's programs instead of starting Python anew.

Importing MadKV takes half a second of CPU time, which is more than most tests do with a daemon. So `fork_server`
imports it once. A forked process has its own id, environment, directory, streams and random state.

Only the test suite calls `enable`; tools start new interpreters. So do tests with `MADKV_FORK=no`, and any command
that a fork could not run in the same way: see `_can_fork`.
"""

import json
import os
import re
import resource
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from itertools import cycle
from pathlib import Path
from typing import IO, Any, Self, cast

from tools.common.checkout import ROOT

VARIABLE = "MADKV_FORK"
SERVERS = 2
"""A fork inherits the seed of Python's `hash`. The servers take turns, so that not all replicas share it."""
COMMAND_BYTES_MAX = 2048
"""How much of a command `ps` shows."""
_READ_AT_START = ("PYTHON", "LD_", "LANG", "LC_", "TZ", "MALLOC_", "OPENSSL_", "PROMETHEUS_", "COVERAGE_PROCESS_")
"""Prefixes of the variables that a process reads before its imports have finished."""
_OPTIONS = {"cwd", "env", "stdin", "stdout", "stderr", "text", "errors", "start_new_session"}
_LIMITS = [getattr(resource, name) for name in dir(resource) if name.startswith("RLIMIT_")]

Command = Sequence[str | Path]

_environment: dict[str, str] | None = None
"""The servers' environment, once forking is enabled."""
_turns = cycle(range(SERVERS))
_cpu_seconds = 0.0


def enable() -> None:
    """Fork from now on. The servers start on first use, with the present environment, and exit with this process."""
    global _environment
    if sys.platform == "linux":
        _environment = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE_PROCESS_")}


def cpu_seconds() -> float:
    """Return the CPU time of the forked processes that were waited for. `getrusage` does not count it."""
    return _cpu_seconds


def popen(command: Command, **options: Any) -> "subprocess.Popen[Any]":
    """Start a process, like `subprocess.Popen`."""
    words = list(map(str, command))
    if _can_fork(words, options):
        return cast("subprocess.Popen[Any]", Forked(words, **options))
    return subprocess.Popen(command, **options)


def run(
    command: Command,
    *,
    input: str | bytes | None = None,
    capture_output: bool = False,
    timeout: float | None = None,
    check: bool = False,
    **options: Any,
) -> "subprocess.CompletedProcess[Any]":
    """Run a process to completion, like `subprocess.run`."""
    if input is not None:
        options["stdin"] = subprocess.PIPE
    if capture_output:
        options["stdout"] = options["stderr"] = subprocess.PIPE
    with popen(command, **options) as process:
        try:
            stdout, stderr = process.communicate(input, timeout)
        except BaseException:
            process.kill()
            raise
    done = subprocess.CompletedProcess(command, process.returncode, stdout, stderr)
    if check:
        done.check_returncode()
    return done


def _can_fork(command: list[str], options: Mapping[str, Any]) -> bool:
    """Return whether this is twistd or `python -m MODULE` of this project, and nothing changes how Python starts.

    `python -c` is never forked, because such programs prepare their imports, or select a released version.
    """
    if _environment is None or os.environ.get(VARIABLE) == "no" or options.keys() - _OPTIONS:
        return False
    is_ours = re.match(r"-m (madkv|tools|tests)\.", " ".join(command[1:3]))
    is_twistd = command[1:2] == [str(Path(sys.executable).with_name("twistd"))]
    cwd = Path(options.get("cwd") or ".").resolve()
    environment = os.environ if options.get("env") is None else options["env"]
    return (
        command[0] == sys.executable
        and bool(is_ours or is_twistd)
        and (cwd == ROOT or (cwd.is_dir() and not (cwd / "madkv" / "__init__.py").exists()))
        and _read_at_start(environment) == _read_at_start(_environment)
    )


def _read_at_start(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(_READ_AT_START)}


@cache
def _server(number: int) -> tuple[socket.socket, "subprocess.Popen[bytes]"]:
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-m", "tools.harness.fork_server", " " * COMMAND_BYTES_MAX]
    with theirs:
        return ours, subprocess.Popen(command, cwd=ROOT, env=_environment, stdin=theirs.fileno())


def _umask() -> int:
    """Return the umask. `os.umask` would have to change it, while other threads create files."""
    return int(Path("/proc/self/status").read_text().partition("Umask:")[2].split()[0], 8)


class Forked:
    """A forked process. It implements the part of `subprocess.Popen` that the tests use."""

    def __init__(
        self,
        command: list[str],
        *,
        cwd: str | Path | None = None,
        env: Mapping[str, str | Path] | None = None,
        stdin: int | IO[Any] | None = None,
        stdout: int | IO[Any] | None = None,
        stderr: int | IO[Any] | None = None,
        text: bool = False,
        errors: str | None = None,
        start_new_session: bool = False,
    ) -> None:
        self.args = command
        self.returncode: int | None = None
        self._waiting = threading.Lock()
        self._threads: list[threading.Thread] | None = None
        self._output: dict[int, Any] = {}
        request = {
            "command": command,
            "cwd": os.path.abspath(cwd or "."),
            "env": {name: os.fspath(value) for name, value in (os.environ if env is None else env).items()},
            "start_new_session": start_new_session,
            "limits": [(limit, resource.getrlimit(limit)) for limit in _LIMITS],
            "umask": _umask(),
        }
        self._channel, theirs = socket.socketpair()
        pipes: dict[int, IO[Any]] = {}
        with theirs, ExitStack() as passed:
            descriptors: list[int] = []
            for number, given in enumerate((stdin, stdout, stderr)):
                if given == subprocess.PIPE:
                    ours, descriptor = os.pipe() if number else os.pipe()[::-1]
                    mode = ("r" if number else "w") + ("" if text or errors else "b")
                    pipes[number] = open(ours, mode, errors=errors)  # noqa: SIM115 - `__exit__` or the caller closes it
                    passed.callback(os.close, descriptor)
                elif given == subprocess.DEVNULL:
                    descriptor = passed.enter_context(open(os.devnull, "r+b")).fileno()
                elif given == subprocess.STDOUT:
                    descriptor = descriptors[1]
                else:
                    descriptor = number if given is None else given if isinstance(given, int) else given.fileno()
                descriptors.append(descriptor)
            socket.send_fds(_server(next(_turns))[0], [b"."], [theirs.fileno(), *descriptors])
        self.stdin, self.stdout, self.stderr = map(pipes.get, range(3))
        self._channel.sendall(json.dumps(request).encode())
        self._channel.shutdown(socket.SHUT_WR)
        with self._channel.makefile("rb", buffering=0) as replies:
            if not (line := replies.readline()).endswith(b"\n"):
                raise ChildProcessError(f"could not fork {command}; {VARIABLE}=no starts it in a new interpreter")
        self.pid = int(line)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._threads is None:  # Otherwise each thread closes its pipe.
            for pipe in filter(None, (self.stdout, self.stderr, self.stdin)):
                with suppress(BrokenPipeError):
                    pipe.close()
        self.wait()

    def poll(self) -> int | None:
        """Return the exit status, or None while the process is running."""
        global _cpu_seconds
        with self._waiting:
            if self.returncode is None and self._has_exited(0):
                # Without a report, the whole process group was killed, including the process that would have sent it.
                status, seconds = self._channel.recv(100).split() or (b"%d" % -signal.SIGKILL, b"0")
                self.returncode = int(status)
                _cpu_seconds += float(seconds)
                self._channel.close()
        return self.returncode

    def _has_exited(self, seconds: float) -> bool:
        poll = select.poll()
        with suppress(ValueError):  # Another thread has just closed the channel.
            poll.register(self._channel, select.POLLIN)
        return bool(poll.poll(seconds * 1000))

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit, and return its status. Raises TimeoutExpired."""
        began = time.monotonic()
        while (status := self.poll()) is None:
            if timeout is not None and time.monotonic() - began >= timeout:
                raise subprocess.TimeoutExpired(self.args, timeout)
            self._has_exited(0.05)
        return status

    def communicate(self, input: str | bytes | None = None, timeout: float | None = None) -> tuple[Any, Any]:
        """Send the input, and wait for the process to exit. Return its stdout and stderr. Raises TimeoutExpired."""

        def transfer(number: int, pipe: IO[Any]) -> None:
            with suppress(BrokenPipeError), pipe:
                if number:
                    self._output[number] = pipe.read()
                elif input:
                    pipe.write(input)

        if self._threads is None:
            pipes = [(number, pipe) for number, pipe in enumerate((self.stdin, self.stdout, self.stderr)) if pipe]
            self._threads = [threading.Thread(target=transfer, args=each, daemon=True) for each in pipes]
            for thread in self._threads:
                thread.start()
        began = time.monotonic()
        self.wait(timeout)
        for thread in self._threads:
            thread.join(None if timeout is None else began + timeout - time.monotonic())
            if thread.is_alive():
                raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return self._output.get(1), self._output.get(2)

    def send_signal(self, number: int) -> None:
        """Send a signal, if the process is still running."""
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        """Send SIGTERM."""
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL."""
        self.send_signal(signal.SIGKILL)
