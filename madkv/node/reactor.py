"""Selects the Twisted reactor of the daemons."""

import gc
import select
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def _openssl_held_out() -> Iterator[None]:
    """Hide OpenSSL from imports.

    Twisted imports OpenSSL if it is installed. That takes a fifth of a daemon's start, and makes each write to a socket
    check first whether the socket has switched to TLS. Our sockets never do: madkv/rpc/tls.py works above a plain
    connection, and imports what it needs.
    """
    if "OpenSSL" in sys.modules:
        yield
        return
    sys.modules["OpenSSL"] = None  # type: ignore[assignment]  # makes Python report that there is no such module
    try:
        yield
    finally:
        del sys.modules["OpenSSL"]


with _openssl_held_out():
    import twisted.internet.posixbase  # noqa: F401


def installed_reactor() -> Any:
    """Return the reactor of this process. If none is installed yet, install the best one for this system.

    On Linux, which has epoll, that is DaemonReactor if it fits Twisted. Elsewhere it is Twisted's reactor for `poll`:
    its default for macOS uses `select`, which handles no more than 1,024 open files.
    """
    if "twisted.internet.reactor" not in sys.modules:
        gc.freeze()  # All modules are loaded. No collection has to look at them again, and the process ends sooner.
        if hasattr(select, "epoll"):
            from twisted.internet.main import installReactor

            from madkv.node.epoll import epoll_reactor

            installReactor(epoll_reactor())
        elif hasattr(select, "poll"):
            from twisted.internet import pollreactor

            pollreactor.install()
    from twisted.internet import reactor

    return reactor
