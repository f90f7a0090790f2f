"""Closes the blocking client's sockets in a forked child."""

import os
import socket
import sys
from weakref import ref

from madkv.client.blocking.green import polls_with_gevent
from madkv.client.io.interrupts import is_from_signal_handler
from madkv.client.io.system import process_mark

_sockets: dict[ref[socket.socket], tuple[object, object]] = {}
"""The process that opened each socket, and the socket's identity."""


def close_in_children(sock: socket.socket) -> None:
    """Register a new socket with `close_inherited`."""
    if sys.platform != "win32":
        _sockets[ref(sock, _sockets.pop)] = process_mark(), _identity(sock.fileno())


def close_inherited() -> None:
    """Close this process's copies of its parent's sockets, which does not affect the parent's connections.

    A daemon closes all descriptors after the fork, and then reuses their numbers for other files. So this function runs
    right at the fork, while the numbers still belong to the client. If a fork bypasses Python's hooks, it runs only at
    the child's first call. It therefore checks that each descriptor is still the same socket.
    """
    for alive, (process, identity) in _sockets.copy().items():
        if process != process_mark() and (sock := alive()) is not None and sock.fileno() >= 0:
            fd = sock.detach()
            try:
                if _identity(fd) == identity:
                    (_replace_with_null if polls_with_gevent() else os.close)(fd)
            except OSError as error:  # the program has closed it
                if is_from_signal_handler(error):
                    raise


def _replace_with_null(fd: int) -> None:
    """Close a socket, but keep its descriptor valid. gevent's hub may be polling it, and would abort the process."""
    with open(os.devnull, "rb", buffering=0) as null:
        os.dup2(null.fileno(), fd, inheritable=False)


def _identity(fd: int) -> object:
    status = os.fstat(fd)
    return status.st_mode, status.st_dev, status.st_ino


if sys.platform != "win32":
    os.register_at_fork(after_in_child=close_inherited)
