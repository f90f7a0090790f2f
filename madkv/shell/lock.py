"""`madkv lock`: runs a command while this process holds a lock.

Two processes do this, so that the command does not outlive the lock if one of them is killed. The one that the user has
started is the *front*. Its child, the *keeper*, holds the lock and starts the command. Each of them ends the command if
the other one has ended.

In a terminal, the command is in the process group of the front, as if the front were the command: it can read from the
terminal, and Ctrl-C and Ctrl-Z reach it. The keeper gets a session of its own when the command begins. So it renews the
lock also while the command is suspended, and goes on if the whole group is killed.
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
from madkv.client.coordination.blocking import BlockingLock, block_signals
from madkv.client.io.system import monotonic_seconds
from madkv.errors import LockTaken, MadKVError
from madkv.shell.descendants import adopt_orphans, terminate_tree

EXIT_TAKEN, EXIT_FAILED, EXIT_NOT_EXECUTABLE, EXIT_NOT_FOUND = 124, 125, 126, 127
"""The exit statuses that `timeout` and `env` use for the same cases."""
EXIT_INTERRUPTED = 128 + signal.SIGINT
TOKEN = "MADKV_LOCK_TOKEN"
PASSED_ON = frozenset({signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP})
FROM_TERMINAL = signal.SIGINT, signal.SIGQUIT
POLL_SECONDS = 0.5
"""The interval at which to check the lock, which can be lost before its time, and the other process."""
TERM_PART, KILL_PART = 1 / 3, 1 / 20
"""The command gets SIGTERM when only this part of the lock's period is left, and then SIGKILL."""
_SENT_BY_KERNEL = 0x80
"""SI_KERNEL of Linux."""


class CommandState:
    """What the keeper tells the front: the command that runs, and the time at which it must have ended."""

    _FORMAT = struct.Struct("qd")

    def __init__(self) -> None:
        self._memory = mmap.mmap(-1, self._FORMAT.size)

    def write(self, command: int, kill_at: float) -> None:
        """Set the process id of the command, or 0, and the time by `monotonic_seconds`."""
        self._FORMAT.pack_into(self._memory, 0, command, kill_at)

    def read(self) -> tuple[int, float]:
        """Return what was written last."""
        command, kill_at = self._FORMAT.unpack_from(self._memory)
        return command, kill_at


def run_with_lock(
    name: str, words: Sequence[str], server: str | None, managers: str | None, seconds: float, wait: float | None
) -> int:
    """Run a command while holding a lock. Return the exit status."""
    shared = CommandState()
    passed_on = {number for number in PASSED_ON if signal.getsignal(number) != signal.SIG_IGN}  # see `nohup`
    signal.signal(signal.SIGCHLD, lambda number, frame: None)  # macOS drops a signal without a handler
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {*passed_on, signal.SIGCHLD})
    adopt_orphans()
    front = os.getpid()
    keeper = os.fork()
    if keeper:
        try:
            return _Front(keeper, passed_on, shared).run()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
    status = EXIT_FAILED
    try:
        adopt_orphans()  # the setting is not inherited
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        command = Keeper(words, front, passed_on, shared)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        status = _keep(command, name, server, managers, seconds, wait)
    except _Ended as ended:
        if ended.number != signal.SIGINT:
            _die_of(ended.number)
        status = EXIT_INTERRUPTED
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)  # the rest of the program belongs to the front


def _keep(
    command: "Keeper", name: str, server: str | None, managers: str | None, seconds: float, wait: float | None
) -> int:
    """Get the lock and run the command. Return the exit status."""
    value = f"{socket.gethostname()}:{command.front}".encode()
    try:
        with (
            BlockingClient(server, managers=managers, notice=say) as client,
            client.lock(os.fsencode(name), seconds, value, wait) as lock,
        ):
            return command.run(lock)
    except MadKVError as error:
        say(str(error))
        return EXIT_TAKEN if type(error) is LockTaken else EXIT_FAILED  # a LockTimedOut is an outage of the store
    except OSError as error:
        say(f"cannot run {command.words[0]}: {error.strerror}")
        return EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else EXIT_NOT_EXECUTABLE


class _Ended(BaseException):
    """A signal has ended the wait for the lock."""

    def __init__(self, number: int) -> None:
        super().__init__()
        self.number = number


class Keeper:
    """Runs the command in the process that holds the lock."""

    def __init__(self, words: Sequence[str], front: int, passed_on: set[signal.Signals], shared: CommandState) -> None:
        """Let signals end the wait for the lock, and the end of the front as well."""
        self.words = words
        self.front = front
        self._passed_on = passed_on
        self._shared = shared
        self._process: subprocess.Popen[bytes] | None = None
        self._early: list[int] = []  # signals that arrived before the command was started
        self._has_terminal = _has_terminal()
        self._has_lock = threading.Event()
        self._is_lost = False
        for each in passed_on:
            signal.signal(each, self._end_wait)
        threading.Thread(target=self._wait_with_front, daemon=True).start()

    def _end_wait(self, number: int, frame: FrameType | None) -> None:
        for each in self._passed_on:  # `timeout` and terminals send a signal to both processes
            signal.signal(each, signal.SIG_IGN)
        raise _Ended(number)

    def _wait_with_front(self) -> None:
        block_signals()
        while not self._has_lock.wait(POLL_SECONDS):
            if self._is_alone:
                os.kill(os.getpid(), signal.SIGTERM)
                return

    @property
    def _is_alone(self) -> bool:
        """Whether the front has ended."""
        return os.getppid() != self.front

    def run(self, lock: BlockingLock) -> int:
        """Run the command. Return its exit status as a shell does. Raises OSError if it cannot be started."""
        for each in self._passed_on:
            signal.signal(each, self._pass_on)
        self._has_lock.set()
        environment = {**os.environ, TOKEN: str(lock.token)}
        if self._has_terminal:
            signal.signal(signal.SIGTSTP, lambda number, frame: None)  # Ctrl-Z until `setsid`; not for the command
            process = subprocess.Popen(self.words, env=environment, process_group=os.getpgrp())
            os.setsid()  # With a group in the same session, Ctrl-Z could stop a command that no shell can continue.
        else:
            os.setsid()
            # The command gets a process group, so that signals reach its children, too.
            process = subprocess.Popen(self.words, env=environment, process_group=0)
        self._process = process
        self._shared.write(process.pid, _kill_at(lock))
        for number in self._early:
            self._send(number)
        has_ended = threading.Event()
        guard = threading.Thread(target=self._guard, args=(lock, process.pid, has_ended), daemon=True)
        guard.start()
        while process.returncode is None:
            pid, status = os.wait()  # also for orphans that this process has adopted
            if pid == process.pid:
                process.returncode = os.waitstatus_to_exitcode(status)
        has_ended.set()
        guard.join()
        self._shared.write(0, 0.0)
        if self._is_lost:
            return EXIT_FAILED
        return 128 - process.returncode if process.returncode < 0 else process.returncode

    def _pass_on(self, number: int, frame: FrameType | None) -> None:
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
        except PermissionError:  # for example with `sudo`; keep the lock until the command ends
            say(f"cannot send {signal.Signals(number).name} to the command: it runs as another user")

    def _guard(self, lock: BlockingLock, command: int, has_ended: threading.Event) -> None:
        """End the command before another client can get the lock, or if the front has ended."""
        block_signals()
        while not self._is_alone and (seconds := lock.seconds_left - TERM_PART * lock.seconds) > 0:
            self._shared.write(command, _kill_at(lock))
            if has_ended.wait(min(seconds, POLL_SECONDS)):
                return
        self._is_lost = True
        say(f"{'`madkv lock` has ended' if self._is_alone else f'{lock.shown} may be lost'}: ending the command")
        _end(command, _kill_at(lock))


class _Front:
    """Passes signals on to the keeper, and returns its exit status."""

    def __init__(self, keeper: int, passed_on: set[signal.Signals], shared: CommandState) -> None:
        """The signals to pass on must be blocked, and SIGCHLD, too."""
        self._keeper = keeper
        self._passed_on = passed_on
        self._shared = shared
        self._is_interrupted = False

    def run(self) -> int:
        """Wait for the keeper. Return its exit status, or end in the same way."""
        status = os.waitstatus_to_exitcode(self._wait())
        if status == EXIT_INTERRUPTED and self._is_interrupted:
            _die_of(signal.SIGINT)  # otherwise a shell would continue its script
        if status >= 0:
            return status
        command, kill_at = self._shared.read()
        if command:
            say("the process that holds the lock has ended: ending the command")
            _end(command, kill_at)
        if -status in self._passed_on:  # before the command began
            _die_of(-status)
        return EXIT_FAILED

    def _wait(self) -> int:
        while True:
            number, is_from_terminal = _next_signal({*self._passed_on, signal.SIGCHLD})
            if number == signal.SIGCHLD:
                pid, status = os.waitpid(self._keeper, os.WNOHANG)
                if pid:
                    return status
            elif is_from_terminal:
                self._is_interrupted = True  # the terminal has sent it to the command, too
            else:
                os.kill(self._keeper, number)


def say(line: str) -> None:
    """Write a line to stderr, if possible. An error must not keep the command alive."""
    if sys.stderr is not None:  # otherwise another file may have its number
        with suppress(OSError):
            os.write(sys.stderr.fileno(), f"madkv: {line}\n".encode(errors="backslashreplace"))


def _kill_at(lock: BlockingLock) -> float:
    return monotonic_seconds() + lock.seconds_left - KILL_PART * lock.seconds


def _end(command: int, kill_at: float) -> None:
    if left := terminate_tree(command, kill_at):
        say(f"cannot end these processes, which run as another user: {', '.join(map(str, left))}")


def _die_of(number: int) -> NoReturn:
    """End this process by a signal."""
    signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {number})
    os.kill(os.getpid(), number)
    raise AssertionError("the signal has not ended this process")


def _next_signal(numbers: set[signal.Signals]) -> tuple[int, bool]:
    """Wait for one of these signals, which are blocked. Return it, and whether the terminal has sent it."""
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
