"""Keeps a blocked log from blocking the reactor: a bounded queue of lines, and a thread that writes them.

A pipe whose reader hangs blocks every write, and so can a file on a network. O_NONBLOCK is no remedy: files ignore it,
and it would also apply to the other processes that share the pipe.
"""

import atexit
import io
import signal
import threading
import time
from collections import deque
from collections.abc import Callable
from select import PIPE_BUF

LINES_MAX = 10_000
DRAIN_SECONDS_MAX = 3.0
"""How long an exiting process waits for its log."""

_queues: list["LogQueue"] = []


class LogQueue(io.TextIOBase):
    """A text stream that never blocks. When full, it drops its oldest line, so the reason for an exit stays."""

    def __init__(self, write: Callable[[str], object], report: Callable[[str], str]) -> None:
        """Nothing is written before `start`. `write` may block or raise OSError. `report` formats a line of our own."""
        self._write = write
        self._report = report
        self._lines: deque[str] = deque()
        self._changed = threading.Condition()
        self._is_writing = False
        self._thread = threading.Thread(target=self._run, name="madkv-log", daemon=True)
        self.dropped = 0
        """The number of lines that did not fit, or whose write has failed."""
        self._reported = 0
        _queues.append(self)

    def write(self, text: str) -> int:
        """Queue a line. Any thread may call this."""
        with self._changed:
            if text:
                self._lines.append(text)
            if len(self._lines) > LINES_MAX:
                self._lines.popleft()
                self.dropped += 1
            self._changed.notify_all()
        return len(text)

    def start(self) -> None:
        """Start the thread, unless it is running. It would not survive a fork."""
        if self._thread.ident is None:
            # The thread inherits this mask. Otherwise it would take the signals that `Process` waits for.
            mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            self._thread.start()
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def drain(self, seconds: float) -> bool:
        """Wait at most this long until no line is left, and return whether that is so."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._lines and not self._is_writing, seconds)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._is_writing = False
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._lines)
                self._is_writing = True
                lines = self._take()
                dropped = self.dropped
            try:
                if dropped > self._reported:
                    why = f"lines dropped because this log could not be written: {dropped - self._reported:,}"
                    self._write(f"{self._report(why)}\n")
                    self._reported = dropped
                self._write("".join(lines))
            except OSError:
                with self._changed:
                    self.dropped += len(lines)

    def _take(self) -> list[str]:
        """Remove the lines for one write. A pipe would mix a longer write with those of other processes."""
        lines = [self._lines.popleft()]
        room = PIPE_BUF - len(lines[0])
        while self._lines and len(self._lines[0]) <= room:
            lines.append(self._lines.popleft())
            room -= len(lines[-1])
        return lines


def start_log_queues() -> None:
    """Start all queues. Under twistd, call this only after it has forked."""
    for queue in _queues:
        queue.start()


@atexit.register
def drain_log_queues() -> None:
    """Give the last lines of an exiting process DRAIN_SECONDS_MAX to get out."""
    start_log_queues()
    deadline = time.monotonic() + DRAIN_SECONDS_MAX
    for queue in _queues:
        queue.drain(deadline - time.monotonic())


def dropped_lines() -> int:
    """Return how many lines of its log this process has dropped."""
    return sum(queue.dropped for queue in _queues)
