"""Operating system services for clients: fork detection, the clock, file descriptors and polling.

A client must start afresh in a forked or cloned process. Its connections belong to the original process, and two
clients that shared a session would receive each other's responses.

Imports are kept light for the line client's start-up.
"""

import errno
import os
import select
import sys
import time

from madkv.client.io.interrupts import is_from_signal_handler
from madkv.errors import OutOfFiles
from madkv.limits import CLIENT_ID_BYTES

READABLE, WRITABLE, GONE, UNKNOWN = 0x1, 0x4, 0x8 | 0x10, 0x20
"""POLLIN; POLLOUT; POLLERR and POLLHUP; POLLNVAL. `select` does not define them on every system."""

READER_GONE = "the process that reads the answers has closed its end"


class SelectPoll:
    """A substitute for `select.poll` built on `select.select`. It cannot handle file descriptors above 1023."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, fd: int, events: int) -> None:
        """Register interest in events on a file. With `events` 0, report when a pipe loses its reader."""
        if events or (os.name != "nt" and _is_pipe(fd)):  # on Windows, `select` takes only sockets
            self._events[fd] = events

    def poll(self, milliseconds: float | None = None) -> list[tuple[int, int]]:
        """Return the ready files, each with its events."""
        # `select` reports the write end of a pipe as readable once the pipe has no reader.
        readers = [fd for fd, events in self._events.items() if events & READABLE or not events]
        writers = [fd for fd, events in self._events.items() if events & WRITABLE]
        seconds = None if milliseconds is None else milliseconds / 1000
        if not self._events and seconds is not None:  # Windows refuses a `select` without sockets
            time.sleep(seconds)
            return []
        # Windows reports a failed `connect` only in the third list.
        readable, writable, failed = select.select(readers, writers, writers if os.name == "nt" else [], seconds)
        found = dict.fromkeys([*writable, *failed], WRITABLE)
        for fd in self._events.keys() & readable:  # eventlet may report a file of an earlier call
            found[fd] = found.get(fd, 0) | (READABLE if self._events[fd] else GONE)
        return list(found.items())


TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType
    from typing import Any, Protocol

    class Poll(Protocol):
        """The methods of `select.poll` that the client uses."""

        def register(self, fd: int, events: int, /) -> None: ...
        def poll(self, milliseconds: float | None = None, /) -> list[tuple[int, int]]: ...


def new_poll() -> "Poll":
    """Return a poll object."""
    if not hasattr(select, "poll"):  # on Windows, on some macOS builds, and under eventlet
        return SelectPoll()
    return select.poll()


def native(module: "ModuleType", name: str) -> "Any":
    """Return a module's original function or class, bypassing gevent's monkey-patching."""
    get_original = getattr(sys.modules.get("gevent.monkey"), "get_original", None)  # its import may be in progress
    return getattr(module, name) if get_original is None else get_original(module.__name__, name)


def reports_reader_loss(fd: int) -> bool:
    """Return whether polling reports when this file loses its reader. On macOS, some kinds of file do not."""
    poll = new_poll()
    poll.register(fd, 0)
    return not any(events & UNKNOWN for _, events in poll.poll(0))


def _is_pipe(fd: int) -> bool:
    return os.fstat(fd).st_mode & 0o170000 == 0o010000  # stat.S_ISFIFO, without the import


# --- Processes --------------------------------------------------------------------------------------------------------

_forks = 0


def _forked() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_forked)


def process_mark() -> tuple[int, int]:
    """Return a value that differs between a process and every process forked from it.

    Both the process id and a fork counter are needed. Programs such as uWSGI fork without running Python's hooks, so
    only the process id changes. Conversely, a child in a new PID namespace can have its parent's process id.
    """
    return os.getpid(), _forks


_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


def monotonic_seconds() -> float:
    """Return monotonic time in seconds, including time during which the machine was suspended.

    On Linux, `time.monotonic` stops during suspend.
    """
    if sys.platform == "win32" or _CLOCK is None:
        return time.monotonic()
    return time.clock_gettime(_CLOCK)


def new_client_id() -> bytes:
    """Return a random, unique client id. It comes from the kernel, so clones of a process get different ids."""
    return os.urandom(CLIENT_ID_BYTES)


def check_files() -> None:
    """Raise OutOfFiles if this process cannot open another file.

    Call this before connecting. Otherwise the failure could look like an unknown host name or a missing certificate.
    """
    try:
        os.close(os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        if is_from_signal_handler(error):
            raise
        raise_if_out_of_files(error)


def raise_if_out_of_files(error: OSError) -> None:
    """Raise OutOfFiles if the error means that the process or the system has no free file descriptor."""
    if error.errno in (errno.EMFILE, errno.ENFILE):
        raise OutOfFiles(f"cannot connect: {error.strerror}; see `ulimit -n`") from None


def is_quiet(fd: int) -> bool:
    """Return whether a socket has nothing to read, not even EOF."""
    if not hasattr(select, "poll"):  # on Windows, and with eventlet
        return True
    poll = native(select, "poll")()
    poll.register(fd, READABLE)
    return not poll.poll(0)
