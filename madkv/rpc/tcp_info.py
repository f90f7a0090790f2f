"""Linux's statistics and pacing of a TCP socket."""

import socket
import struct
import sys
from contextlib import suppress
from typing import Any

_SO_MAX_PACING_RATE = 47


def tcp_info(handle: Any, fields: struct.Struct) -> tuple[int, ...]:
    """Return `fields` of a socket's `struct tcp_info`. Those that the system does not report are 0.

    QEMU's user mode returns only four bytes of it, and WSL 1 refuses it.
    """
    info = b""
    if sys.platform == "linux":
        with suppress(OSError):
            info = handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, fields.size)
    return fields.unpack(info.ljust(fields.size, b"\0"))


def pace(handle: Any) -> None:
    """Have the kernel spread each window over the round trip. Any limit on the rate does that, however high."""
    if sys.platform == "linux":
        with suppress(OSError):
            handle.setsockopt(socket.SOL_SOCKET, _SO_MAX_PACING_RATE, 2**31 - 1)
