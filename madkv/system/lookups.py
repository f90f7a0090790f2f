"""Host name lookups that block no event loop, and do not wait for each other.

`getaddrinfo` can block for many seconds, as it does for the name of a stopped container, and cannot be cancelled. In a
thread pool, the retries for one such name would fill all threads, and the program would wait for them at its exit. So
each query gets a daemon thread of its own.

Callers poll for the result. A thread that woke them would need a descriptor or an event loop, and either may be gone by
then, as after a fork. Callers share no lock either, which a fork or a signal handler could find taken.

Imports are kept light for the line client's start-up.
"""

import _thread
import codecs
import os
import socket
import sys
import time

from madkv.limits import CONNECT_SECONDS_MAX

TYPE_CHECKING = False
if TYPE_CHECKING:
    from types import ModuleType
    from typing import Any

SLOW_SECONDS = 1.0
"""A lookup of the same address joins a running query that is younger than this.

Otherwise it starts another query. The old one may be stuck because a container was stopped, and that container's name
resolves at once after it has restarted.
"""
KEPT_SECONDS = 5.0
"""How long the answer to a slow query is reused. Its callers may have given up, and their retries would be as slow."""
QUERIES_PER_ADDRESS_MAX = 16
POLL_SECONDS_MIN, POLL_SECONDS_MAX = 0.001, 0.05


class _Query:
    """One call of `getaddrinfo`."""

    def __init__(self, host: bytes | str, port: int) -> None:
        self.key = os.getpid(), host, port  # a forked child does not inherit the thread
        self.started_at = time.monotonic()
        self.useful_until = float("inf")
        self.found: list[Any] | None = None
        self.error: Exception | None = None

    def run(self, getaddrinfo: Any) -> None:
        try:
            found = getaddrinfo(*self.key[1:], type=socket.SOCK_STREAM)
        except Exception as error:
            self.useful_until, self.error = 0.0, error.with_traceback(None)
        else:
            now = time.monotonic()
            self.useful_until, self.found = now + KEPT_SECONDS if now - self.started_at >= SLOW_SECONDS else 0.0, found


_queries: dict[_Query, None] = {}
"""The queries that are running or have a kept answer, oldest first. Each lookup removes the others."""
if hasattr(os, "register_at_fork"):  # a child in a new PID namespace can have its parent's process id
    os.register_at_fork(after_in_child=_queries.clear)


class Lookup:
    """The lookup of an address for one connection attempt. Call `result` until it returns a list or raises."""

    def __init__(self, host: bytes | str, port: int, seconds_max: float = CONNECT_SECONDS_MAX) -> None:
        """Start the lookup. An IP address needs no thread, and has its result at once. Raises OSError."""
        self._name = host.decode() if isinstance(host, bytes) else host
        self._started_at = now = time.monotonic()
        self._deadline = now + seconds_max
        getaddrinfo, query = _unpatched(socket, "getaddrinfo"), _Query(host, port)
        self._queries = [query]
        if ":" in self._name or self._name.replace(".", "").isdigit():
            try:
                query.found = getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
                return
            except socket.gaierror:  # A host name can consist of digits, as a container's id sometimes does.
                if ":" in self._name:
                    raise
        if isinstance(host, str):
            codecs.lookup("idna")  # Otherwise the thread would import it, and a fork during that import could hang.
        earlier = []
        for each in _queries.copy():
            if each.useful_until < now:
                _queries.pop(each, None)
            elif each.key == query.key:
                earlier.append(each)
        is_shared = any(each.found is not None or now - each.started_at < SLOW_SECONDS for each in earlier)
        if is_shared or len(earlier) >= QUERIES_PER_ADDRESS_MAX:
            self._queries = earlier
        elif _start_thread(query, getaddrinfo):
            _queries[query] = None
            self._queries = [*earlier, query]
        else:
            query.found = getaddrinfo(host, port, type=socket.SOCK_STREAM)

    def result(self) -> list[Any] | None:
        """Return what `getaddrinfo` found, or None if it is too early. Raises OSError, also after `seconds_max`."""
        for query in reversed(self._queries):
            if query.found is not None:
                return query.found
        if (error := self._queries[-1].error) is not None:  # Other threads may raise it too, so each gets a copy.
            raise type(error)(*error.args) if isinstance(error, OSError) else socket.gaierror(str(error))
        if time.monotonic() >= self._deadline:
            raise socket.gaierror(socket.EAI_AGAIN, f"the name {self._name} did not resolve in time")
        return None

    @property
    def pause_seconds(self) -> float:
        """How long to wait before the next call of `result`."""
        return min(max(POLL_SECONDS_MIN, (time.monotonic() - self._started_at) / 4), POLL_SECONDS_MAX)


def _start_thread(query: _Query, getaddrinfo: Any) -> bool:
    """Run a query in a daemon thread. Return False if none can be started, as when the interpreter exits."""
    if sys.is_finalizing():
        return False
    try:
        _unpatched(_thread, "start_new_thread")(query.run, (getaddrinfo,))
    except RuntimeError:
        return False
    return True


def _unpatched(module: ModuleType, name: str) -> Any:
    """Return a module's function, or the original if gevent has replaced it. gevent resolves names in a thread pool."""
    function = getattr(module, name)
    if (getattr(function, "__module__", None) or "").startswith("gevent."):
        return sys.modules["gevent.monkey"].get_original(module.__name__, name)
    return function
