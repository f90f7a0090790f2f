"""Selection of the daemons' Twisted reactor."""

import gc
import select
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from twisted.logger import Logger

from madkv.limits import FLUSH_BYTES, PEER_BOX_BYTES_MAX
from madkv.system.malloc import keep_freed_memory

GC_OBJECTS = 20_000
"""The garbage collector's first threshold. With Python's default, it keeps examining the requests in flight."""


@contextmanager
def _openssl_hidden() -> Iterator[None]:
    """Hide OpenSSL from imports.

    Twisted imports OpenSSL if it is installed. That accounts for a fifth of a daemon's start-up time, and makes every
    socket write check whether the socket has switched to TLS. Ours never do: madkv/rpc/tls.py layers TLS over a plain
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


with _openssl_hidden():
    import_module("twisted.internet.tcp")  # With lazy imports, the next module would load it too late.
    import_module("twisted.internet.posixbase")


def installed_reactor() -> Any:
    """Return this process's reactor, first installing the best one for this system if there is none.

    On Linux that is DaemonReactor, if it is compatible with Twisted. Elsewhere it is Twisted's `poll` reactor: the
    macOS default uses `select`, which is limited to 1,024 descriptors.
    """
    if "twisted.internet.reactor" not in sys.modules:
        keep_freed_memory(PEER_BOX_BYTES_MAX, 2 * FLUSH_BYTES)
        gc.freeze()  # All modules are loaded. Collections can skip them, and the process exits sooner.
        gc.set_threshold(GC_OBJECTS)
        if hasattr(select, "epoll"):
            from twisted.internet.main import installReactor

            from madkv.runtime.epoll import epoll_reactor

            installReactor(epoll_reactor())
        elif hasattr(select, "poll"):
            from twisted.internet import pollreactor

            pollreactor.install()
    from twisted.internet import reactor

    return reactor


def adopt_reactor(reactor: Any) -> None:
    """Prepare any reactor other than DaemonReactor for nodes. It may already have the timers of other services."""
    if reactor.seconds is time.monotonic:
        return
    # Twisted's clock can jump backwards. This one continues from its present time.
    offset = reactor.seconds() - time.monotonic()
    reactor.seconds = lambda: time.monotonic() + offset
    if hasattr(select, "epoll"):
        Logger().warn(
            "heartbeats have no priority over clients, so overload can cause elections. Either MadKV is not tuned for "
            "Twisted's installed version, or a reactor was chosen before MadKV's: by --reactor, or by an import"
        )
