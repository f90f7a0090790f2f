"""Closes the blocking client's sockets in a forked child.

Imports are kept light for the line client's start-up.
"""

from __future__ import annotations

import os
from _weakref import ref  # `weakref` would add a millisecond to the line client's start-up

from madkv.client.io.system import is_from_signal_handler, polls_with_gevent, process_mark

TYPE_CHECKING = False
if TYPE_CHECKING:
    import socket

_CAN_FORK = hasattr(os, "register_at_fork")  # not on Windows
_sockets: dict[ref[socket.socket], tuple[object, object]] = {}
"""The process that opened each socket, and the socket's identity."""


def close_in_children(sock: socket.socket) -> None:
    """Register a new socket with `close_inherited`."""
    if _CAN_FORK:
        _sockets[ref(sock, _sockets.pop)] = process_mark(), _identity(sock.fileno())


def close_inherited() -> None:
    """Close this process's copies of its parent's sockets, which does not affect the parent's connections.

    This runs at the fork, because a daemon goes on to close all descriptors and to reuse their numbers. After a fork
    that bypasses Python's hooks it runs later, so each descriptor is closed only if it is still the same socket.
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


if _CAN_FORK:
    os.register_at_fork(after_in_child=close_inherited)
