"""An event loop on plain sockets, for the blocking client. It runs in the thread of a call, while the call waits.

A signal handler can raise any exception at any line. Such an exception passes through this module to the caller of the
client, which does not use the loop again. So an OSError here can only come from a handler: those of the system become
Unreachable.

This module has few imports, because the line client loads it when it starts.
"""

from __future__ import annotations

import errno
import os
import socket
import time
from collections import deque
from functools import partial

from madkv.client.core.driver import Driver
from madkv.client.core.groups import CLOSED, FORKED
from madkv.client.io.system import (
    READABLE,
    READER_GONE,
    WRITABLE,
    check_files,
    monotonic_seconds,
    new_client_id,
    new_poll,
    process_mark,
)
from madkv.errors import Abandoned, MadKVError, ProtocolError, TimedOut
from madkv.limits import CONNECT_SECONDS_MAX, NEXT_ADDRESS_SECONDS

READ_BYTES = 1 << 16
ABANDON_POLL_SECONDS = 1.0
"""How often the loop looks whether another thread has abandoned it while it has no connection."""
_SOCKET_PACKAGES = "madkv", "socket", "ssl", "gevent", "eventlet"
"""Those that make the system calls."""

TYPE_CHECKING = False
if TYPE_CHECKING:  # importing typing would take as long as half of all other imports here
    from collections.abc import Callable, Coroutine, Generator
    from typing import Any, TypeVar

    from madkv.addresses import Address
    from madkv.client.io.system import Poll
    from madkv.wire.pending_calls import Caller

    T = TypeVar("T")
    Connector = Callable[["Loop", socket.socket, Address, float], Coroutine[Any, Any, Caller]]


class Unreachable(Exception):
    """There is no connection to a server, or it was lost. A call that waited on it may have been executed."""

    def __init__(self, why: OSError | ProtocolError) -> None:
        super().__init__(str(why))
        self.why = why


class Cancelled(BaseException):
    """Ends a coroutine whose result is no longer needed."""


def is_from_system(error: OSError) -> bool:
    """Return whether the system has raised this error, and not a signal handler that ran at the same moment."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    module = "" if trace is None else str(trace.tb_frame.f_globals.get("__name__"))
    return module.split(".")[0] in _SOCKET_PACKAGES


class Waiter:
    """A result that is still to come. One coroutine can await it."""

    __slots__ = ("error", "is_done", "result", "task")

    def __init__(self) -> None:
        self.is_done = False
        self.result: Any = None
        self.error: BaseException | None = None
        self.task: Task | None = None

    def __await__(self) -> Generator[Waiter, None, Any]:
        if not self.is_done:
            yield self
        return self.take()

    def take(self) -> Any:
        """Return the result, or raise the error."""
        error, self.error = self.error, None  # its traceback refers to frames that refer to this object
        if error is None:
            return self.result
        try:
            raise error
        finally:
            del error


class Task:
    """A coroutine that the loop runs."""

    __slots__ = ("_done", "_waits_for", "_work")

    def __init__(self, work: Coroutine[Any, Any, Any], done: Callable[[Any, Any], object]) -> None:
        self._work = work
        self._done = done
        self._waits_for: Waiter | None = None
        self.step()

    def step(self, error: BaseException | None = None) -> None:
        """Run the coroutine until it waits. If there is an `error`, raise it where the coroutine waits now."""
        self._waits_for = None
        try:
            waiter = self._work.send(None) if error is None else self._work.throw(error)
        except StopIteration as end:
            self._done(end.value, None)
        except (MadKVError, Unreachable, Cancelled) as failure:
            self._done(None, failure)
        except BaseException as failure:  # of a signal handler, or a function of the user
            self._done(None, failure)
            raise
        else:
            self._waits_for = waiter
            waiter.task = self
        finally:
            error = None  # its traceback refers to this frame

    def cancel(self) -> None:
        """Raise Cancelled where the coroutine waits."""
        waiter = self._waits_for
        if waiter is not None and waiter.is_done:
            waiter.error = Cancelled()  # the loop will run the next step anyway
        elif waiter is not None:
            waiter.task = None
            self.step(Cancelled())


class Event:
    """A socket that waits for one event."""

    def __init__(self, sock: Any, wants: int, on_events: Callable[[int], object]) -> None:
        self.socket = sock
        self.wants = wants
        self.on_events = on_events


class Loop(Driver):
    """Runs coroutines while a call waits."""

    unreachable: tuple[type[Exception], ...] = (Unreachable,)
    cancelled: type[BaseException] = Cancelled
    process_mark = staticmethod(process_mark)
    new_client_id = staticmethod(new_client_id)
    now = staticmethod(monotonic_seconds)

    def __init__(self, connector: Connector, abandon_fd: int | None = None) -> None:
        """See `connector`. `abandon_fd` is a file from which another process reads."""
        self._connection_of = connector
        self._abandon_fd = abandon_fd
        self.check_files = check_files
        """Is called before each connection attempt."""
        self._ready: deque[Callable[[], object]] = deque()
        self._timers: dict[object, tuple[float, Callable[[], object]]] = {}
        self.files: dict[int, Any] = {}
        """By descriptor: the connections, and the sockets that are being connected."""
        self.deadline: float | None = None
        """When `wait` raises TimedOut, by `time.monotonic`."""
        self._is_abandoned = False
        self._process = self.process_mark()

    def rebuilt(self) -> Loop:
        """Return a new loop with the same settings."""
        new = Loop(self._connection_of, self._abandon_fd)
        new.check_files = self.check_files
        return new

    def close(self) -> None:
        """Close all files. The loop must not be used afterwards."""
        for file in self.files.values():
            file.socket.close()
        self.files.clear()

    def abandon(self) -> None:
        """Make `wait` raise Abandoned in the thread that runs this loop. Another thread calls this."""
        self._is_abandoned = True
        for file in list(self.files.values()):
            try:
                file.socket.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    # --- Running ------------------------------------------------------------------------------------------------------

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine, and return its result. At the deadline, cancel it, and raise TimedOut."""
        ended = Waiter()
        task = self.start(work, lambda result, error: self.end(ended, result, error))
        try:
            result: T = self.wait(ended)
            return result
        except (TimedOut, Abandoned):
            task.cancel()
            ended.error = None  # its traceback refers to this frame
            raise

    def wait(self, waiter: Waiter) -> Any:
        """Run everything until the waiter has its result, and return that. Raises TimedOut and Abandoned."""
        while not waiter.is_done:
            if self._ready:
                for _ in range(len(self._ready)):
                    self._ready.popleft()()  # one by one, because a background thread continues after an error
            elif not self._run_timers():
                self._poll()
        return waiter.take()

    def _run_timers(self) -> bool:
        """Make the calls that are due. Return whether there were any."""
        now = time.monotonic()
        due = [key for key, (when, _) in self._timers.items() if when <= now]
        for key in due:
            if key in self._timers:  # an earlier one may have cancelled it
                self._timers.pop(key)[1]()
        return bool(due)

    def _poll(self) -> None:
        """Wait for an event on a file, or until something else is due."""
        if self._is_abandoned:
            raise Abandoned(CLOSED)
        if self._process != self.process_mark():  # this process was forked in the middle of a call
            raise Abandoned(FORKED)
        now = time.monotonic()
        if self.deadline is not None and now >= self.deadline:
            raise TimedOut("no answer in time")
        poll = self.new_poll()
        until = [now + ABANDON_POLL_SECONDS, *(when for when, _ in self._timers.values())]
        if self.deadline is not None:
            until.append(self.deadline)
        for fd, file in self.files.items():
            poll.register(fd, file.wants)
        for fd, events in poll.poll(1000 * max(0.0, min(until) - now)):
            if fd == self._abandon_fd:
                raise Abandoned(READER_GONE)
            if fd in self.files:
                self.files[fd].on_events(events)

    async def event(self, sock: Any, wants: int, ends: float) -> None:
        """Wait for an event on a socket, such as the end of a connection attempt. Raises Unreachable if it is late."""
        waiter, fd = Waiter(), sock.fileno()
        late = partial(self.fail, waiter, Unreachable(TimeoutError("no connection in time")))
        stop = self.call_later(ends - time.monotonic(), late)
        self.files[fd] = Event(sock, wants, partial(self.succeed, waiter))
        try:
            await waiter
        finally:
            stop()
            self.files.pop(fd, None)

    def new_poll(self) -> Poll:
        """Return a poll that also reports the loss of the reader."""
        poll = new_poll()
        if self._abandon_fd is not None:
            poll.register(self._abandon_fd, 0)
        return poll

    def is_readable(self, fd: int, poll: Poll, began: float, seconds_max: float) -> bool:
        """Wait for data from a connection. Return whether there is some, and nothing else has happened."""
        if self.deadline is not None:
            seconds_max = min(seconds_max, max(0.0, self.deadline - began))
        return poll.poll(seconds_max * 1000) == [(fd, READABLE)]

    # --- The methods of Driver ----------------------------------------------------------------------------------------

    def is_quiet(self, connection: Any) -> bool:
        return connection.is_quiet()

    def waiter(self, given_up: object = None) -> Waiter:
        return Waiter()

    def succeed(self, waiter: Waiter, result: object) -> None:
        self.end(waiter, result, None)

    def fail(self, waiter: Waiter, error: BaseException) -> None:
        self.end(waiter, None, error)

    def end(self, waiter: Waiter, result: object, error: BaseException | None) -> None:
        """Set a result or an error, unless there is one. The coroutine that waits for it continues later."""
        if not waiter.is_done:
            waiter.is_done, waiter.result, waiter.error = True, result, error
            if waiter.task is not None:
                self._ready.append(waiter.task.step)

    def call_later(self, seconds: float, do: Callable[[], object]) -> Callable[[], object]:
        key = object()
        self._timers[key] = time.monotonic() + seconds, do
        return lambda: self._timers.pop(key, None)

    def start(self, work: Coroutine[Any, Any, T], done: Callable[[Any, Any], object]) -> Task:
        """Start a coroutine, and run it until it waits."""
        return Task(work, done)

    def soon(self, do: Callable[[], object]) -> None:
        """Call `do` when everything that runs now waits."""
        self._ready.append(do)

    async def connect(self, address: Address, try_seconds: float) -> Caller:
        """Connect to one of the addresses of a host. Raises Unreachable, and OutOfFiles.

        Each address gets NEXT_ADDRESS_SECONDS, and then all get the full time. So an address that does not answer
        hardly delays the others. The error is that of the first one, because the system puts addresses last that it
        cannot use, such as those of IPv6 on machines without it.
        """
        self.check_files()
        host, port = address
        # For a str, Python would import the codec for international names, which takes as long as the rest of this.
        name = host.encode() if host.isascii() else host
        try:
            found = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)
        except OSError as error:
            raise _unreachable(error) from None
        failures: list[Unreachable] = []
        for seconds_max in (NEXT_ADDRESS_SECONDS, CONNECT_SECONDS_MAX)[len(found) == 1 :]:
            for resolved in found:
                try:
                    sock = await self._connected(resolved, seconds_max)
                except Unreachable as failure:
                    failures.append(failure)
                else:
                    return await self._connection_of(self, sock, address, try_seconds)
        raise failures[0]

    async def _connected(self, resolved: Any, seconds_max: float) -> socket.socket:
        """Connect to one address, which is an item that `getaddrinfo` returned."""
        family, kind, protocol, _, address = resolved
        try:
            sock = socket.socket(family, kind, protocol)
            sock.setblocking(False)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            status = sock.connect_ex(address)
        except OSError as error:
            raise _unreachable(error) from None
        try:
            if status == errno.EINPROGRESS:
                await self.event(sock, WRITABLE, time.monotonic() + seconds_max)
                status = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if status:
                raise Unreachable(OSError(status, os.strerror(status)))
        except BaseException:
            sock.close()
            raise
        return sock


def _unreachable(error: OSError) -> Exception:
    """Return the error for an address that cannot be reached, or that of a signal handler."""
    return Unreachable(error.with_traceback(None)) if is_from_system(error) else error
