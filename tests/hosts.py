"""Test hosts: scripted ports, a name with several addresses, and an unresponsive address."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

import pytest

from madkv.model.addresses import Address
from tests.needs import need_linux

TWO = "two.example:1"
LACKING = 99
"""An unsupported address family, like IPv6 on a host without it."""


def resolve(monkeypatch: pytest.MonkeyPatch, *found: tuple[Address, int]) -> None:
    """Resolve every name to these addresses and families."""
    answer = [(family, socket.SOCK_STREAM, 6, "", address) for address, family in found]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: answer)


@contextmanager
def silent_address() -> Iterator[Address]:
    """Yield an address that drops connection attempts, because its accept queue is full."""
    need_linux("the loopback address 127.0.0.2")
    with socket.create_server(("127.0.0.2", 0), backlog=0) as full, ExitStack() as fillers:
        for _ in range(3):
            filler = fillers.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(full.getsockname())
        yield full.getsockname()


def wake_accept(listening: socket.socket) -> None:
    """Make a blocked `accept` return. `shutdown` does that on Linux, but macOS refuses it for a listening socket."""
    with socket.socket() as caller:
        caller.connect(listening.getsockname())


@contextmanager
def port_that(behave: Callable[[socket.socket], None], address: Address = ("127.0.0.1", 0)) -> Iterator[str]:
    """Yield the address of a port that passes each connection to `behave`, sequentially, and then closes it."""
    listening = socket.create_server(address)
    ended = threading.Event()

    def serve() -> None:
        while True:
            try:
                connection, _ = listening.accept()
            except OSError:
                return
            with connection, suppress(OSError):
                if ended.is_set():
                    return
                behave(connection)

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    try:
        yield f"127.0.0.1:{listening.getsockname()[1]}"
    finally:
        ended.set()
        wake_accept(listening)
        thread.join(10)
        listening.close()
        assert not thread.is_alive()
