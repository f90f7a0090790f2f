"""`madkv lock`: runs a command while holding a lock.

It runs as two processes, so that the command cannot outlive the lock if either is killed. The parent (`_Front`) is the
process that the user started. It forks a lock holder (`Keeper`), which acquires the lock and starts the command. If
either process dies, the other terminates the command.

In a terminal, the command joins the parent's process group, so that it can read from the terminal and receive Ctrl-C
and Ctrl-Z. The lock holder moves to its own session when the command starts, so it keeps renewing the lock while the
command is suspended, and survives if the whole process group is killed.
"""

import mmap
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import traceback
from collections.abc import Sequence
from contextlib import suppress
from types import FrameType
from typing import NoReturn

from madkv.client.blocking import BlockingClient
from madkv.client.blocking.background import block_signals
from madkv.client.blocking.leases import BlockingLock
from madkv.client.io.system import monotonic_seconds
from madkv.errors import LockTaken, MadKVError
from madkv.shell.descendants import adopt_orphans, terminate_tree

EXIT_TAKEN, EXIT_FAILED, EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND = 124, 125, 126, 127
"""The exit statuses that `timeout` and `env` use for the same cases."""
EXIT_INTERRUPTED = 128 + signal.SIGINT
TOKEN = "MADKV_LOCK_TOKEN"
FORWARDED = frozenset({signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP})
FROM_TERMINAL = signal.SIGINT, signal.SIGQUIT
POLL_SECONDS = 0.5
"""How often to check that the parent is alive and the lock is still held. A lock can be lost before its TTL elapses."""
TERM_FRACTION, KILL_FRACTION = 1 / 3, 1 / 20
"""The fractions of the lock's TTL that remain when the command receives SIGTERM and SIGKILL."""
_SENT_BY_KERNEL = 0x80
"""Linux's SI_KERNEL."""


class CommandState:
    """The running command's pid and kill deadline, in shared memory.

    The lock holder writes them, so that the parent can terminate the command if the lock holder dies.
    """

    _FORMAT = struct.Struct("qd")

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, self._FORMAT.size)

    def write(self, command: int, kill_at: float) -> None:
        """Publish the command's pid (0 for none) and its deadline in `monotonic_seconds`."""
        self._FORMAT.pack_into(self._memory, 0, command, kill_at)

    def read(self) -> tuple[int, float]:
        """Return the last published values."""
        command, kill_at = self._FORMAT.unpack_from(self._memory)
        return command, kill_at


def run_with_lock(
    name: str, words: Sequence[str], server: str | None, managers: str | None, seconds: float, wait: float | None
) -> int:
    """Run a command while holding a lock. Return the exit status."""
    shared = CommandState()
    # Signals that are ignored, as under `nohup`, stay ignored
    forwarded = {number for number in FORWARDED if signal.getsignal(number) != signal.SIG_IGN}
    signal.signal(signal.SIGCHLD, lambda number, frame: None)  # macOS discards a signal that has no handler
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {*forwarded, signal.SIGCHLD})
    adopt_orphans()
    front = os.getpid()
    keeper = os.fork()
    if keeper:
        try:
            return _Front(keeper, forwarded, shared).run()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
    status = EXIT_FAILED
    try:
        adopt_orphans()  # the setting is not inherited
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        command = Keeper(words, front, forwarded, shared)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        status = _keep(command, name, server, managers, seconds, wait)
    except _Interrupted as interrupted:
        if interrupted.number != signal.SIGINT:
            _die_of(interrupted.number)
        status = EXIT_INTERRUPTED
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)  # only the parent process returns to the caller


def _keep(
    command: "Keeper", name: str, server: str | None, managers: str | None, seconds: float, wait: float | None
) -> int:
    """Acquire the lock and run the command. Return the exit status."""
    value = f"{socket.gethostname()}:{command.front}".encode()
    try:
        with (
            BlockingClient(server, managers=managers, notice=say) as client,
            client.lock(os.fsencode(name), seconds, value, wait) as lock,
        ):
            return command.run(lock)
    except MadKVError as error:
        say(str(error))
        # The subclass LockTimedOut means that the store did not respond, and not that the lock is held.
        return EXIT_TAKEN if type(error) is LockTaken else EXIT_FAILED
    except OSError as error:
        say(f"cannot run {command.words[0]}: {error.strerror}")
        return EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE


class _Interrupted(BaseException):
    """A signal has interrupted the wait for the lock."""

    def __init__(self, number: int) -> None:
        super().__init__()
        self.number = number


class Keeper:
    """Runs the command in the process that holds the lock."""

    def __init__(self, words: Sequence[str], front: int, forwarded: set[signal.Signals], shared: CommandState) -> None:
        """Arrange for a signal, or the parent's exit, to interrupt the wait for the lock."""
        self.words = words
        self.front = front
        self._forwarded = forwarded
        self._shared = shared
        self._process: subprocess.Popen[bytes] | None = None
        self._early: list[int] = []  # signals that arrived before the command was started
        self._has_terminal = _has_terminal()
        self._has_lock = threading.Event()
        self._is_lost = False
        for each in forwarded:
            signal.signal(each, self._interrupt_wait)
        threading.Thread(target=self._watch_front, daemon=True).start()

    def _interrupt_wait(self, number: int, frame: FrameType | None) -> None:
        for each in self._forwarded:  # `timeout` and terminals send a signal to both processes
            signal.signal(each, signal.SIG_IGN)
        raise _Interrupted(number)

    def _watch_front(self) -> None:
        block_signals()
        while not self._has_lock.wait(POLL_SECONDS):
            if self._is_orphaned:
                os.kill(os.getpid(), signal.SIGTERM)
                return

    @property
    def _is_orphaned(self) -> bool:
        """Whether the parent process has exited."""
        return os.getppid() != self.front

    def run(self, lock: BlockingLock) -> int:
        """Run the command. Return its exit status as a shell does. Raises OSError if it cannot be started."""
        for each in self._forwarded:
            signal.signal(each, self._forward)
        self._has_lock.set()
        environment = {**os.environ, TOKEN: str(lock.token)}
        if self._has_terminal:
            signal.signal(signal.SIGTSTP, lambda number, frame: None)  # ignore Ctrl-Z until `setsid`; reset on exec
            process = subprocess.Popen(self.words, env=environment, process_group=os.getpgrp())
            os.setsid()  # otherwise Ctrl-Z could stop a command that no shell can resume
        else:
            os.setsid()
            # Give the command its own process group, so that signals also reach its children.
            process = subprocess.Popen(self.words, env=environment, process_group=0)
        self._process = process
        self._shared.write(process.pid, _kill_at(lock))
        for number in self._early:
            self._send(number)
        exited = threading.Event()
        guard = threading.Thread(target=self._guard, args=(lock, process.pid, exited), daemon=True)
        guard.start()
        while process.returncode is None:
            pid, status = os.wait()  # also reaps adopted orphans
            if pid == process.pid:
                process.returncode = os.waitstatus_to_exitcode(status)
        exited.set()
        guard.join()
        self._shared.write(0, 0.0)
        if self._is_lost:
            lock.release()  # Otherwise the end of its block would report the loss again.
            return EXIT_FAILED
        return 128 - process.returncode if process.returncode < 0 else process.returncode

    def _forward(self, number: int, frame: FrameType | None) -> None:
        if self._process is None:
            self._early.append(number)
        elif self._process.returncode is None:
            self._send(number)

    def _send(self, number: int) -> None:
        assert self._process is not None
        try:
            if self._has_terminal:
                os.kill(self._process.pid, number)
            else:
                os.killpg(self._process.pid, number)
        except ProcessLookupError:
            pass
        except PermissionError:  # for example under `sudo`; keep the lock until the command exits
            say(f"cannot send {signal.Signals(number).name} to the command: it runs as another user")

    def _guard(self, lock: BlockingLock, command: int, exited: threading.Event) -> None:
        """Terminate the command before another client can acquire the lock, or when the parent process exits."""
        block_signals()
        while not self._is_orphaned and (seconds := lock.seconds_left - TERM_FRACTION * lock.seconds) > 0:
            self._shared.write(command, _kill_at(lock))
            if exited.wait(min(seconds, POLL_SECONDS)):
                return
        self._is_lost = True
        why = "`madkv lock` has exited" if self._is_orphaned else f"{lock.shown} may be lost"
        say(f"{why}: terminating the command")
        _terminate(command, _kill_at(lock))


class _Front:
    """The parent process, which forwards signals to the lock holder and returns its exit status."""

    def __init__(self, keeper: int, forwarded: set[signal.Signals], shared: CommandState) -> None:
        """The caller must already have blocked the forwarded signals and SIGCHLD."""
        self._keeper = keeper
        self._forwarded = forwarded
        self._shared = shared
        self._is_interrupted = False

    def run(self) -> int:
        """Wait for the lock holder. Return its exit status, or re-raise the signal that interrupted it."""
        status = os.waitstatus_to_exitcode(self._wait())
        if status == EXIT_INTERRUPTED and self._is_interrupted:
            _die_of(signal.SIGINT)  # otherwise a shell would continue its script
        if status >= 0:
            return status
        command, kill_at = self._shared.read()
        if command:
            say("the process that holds the lock has exited: terminating the command")
            _terminate(command, kill_at)
        if -status in self._forwarded:  # the signal arrived before the command started
            _die_of(-status)
        return EXIT_FAILED

    def _wait(self) -> int:
        while True:
            number, is_from_terminal = _next_signal({*self._forwarded, signal.SIGCHLD})
            if number == signal.SIGCHLD:
                pid, status = os.waitpid(self._keeper, os.WNOHANG)
                if pid:
                    return status
            elif is_from_terminal:
                self._is_interrupted = True  # the terminal has already sent it to the command
            else:
                os.kill(self._keeper, number)


def say(line: str) -> None:
    """Write a line to stderr. Errors are ignored, so that they cannot prevent the command's termination."""
    if sys.stderr is not None:  # if stderr was closed, another file may have reused fd 2
        with suppress(OSError):
            os.write(sys.stderr.fileno(), f"madkv: {line}\n".encode(errors="backslashreplace"))


def _kill_at(lock: BlockingLock) -> float:
    return monotonic_seconds() + lock.seconds_left - KILL_FRACTION * lock.seconds


def _terminate(command: int, kill_at: float) -> None:
    if left := terminate_tree(command, kill_at):
        say(f"cannot terminate these processes, which run as another user: {', '.join(map(str, left))}")


def _die_of(number: int) -> NoReturn:
    """Terminate this process with a signal."""
    signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
    os.kill(os.getpid(), number)
    os._exit(128 + number)  # Process 1 is immune to it.


def _next_signal(numbers: set[signal.Signals]) -> tuple[int, bool]:
    """Wait for one of these blocked signals. Return it, and whether it came from the terminal."""
    if sys.platform != "linux":
        number = signal.sigwait(numbers)
        return number, number in FROM_TERMINAL and _is_in_foreground()
    found = signal.sigwaitinfo(numbers)
    return found.si_signo, found.si_signo in FROM_TERMINAL and found.si_code == _SENT_BY_KERNEL


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDWR))
    except OSError:
        return False
    return True


def _is_in_foreground() -> bool:
    try:
        terminal = os.open("/dev/tty", os.O_RDWR)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    finally:
        os.close(terminal)
