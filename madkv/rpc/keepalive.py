"""Notices that the machine at the other end of a TCP connection is gone, because it acknowledges nothing any more.

The operating system itself would send the data again for many minutes, with growing pauses, so a connection would stay
blocked for long after the network works again. A process that is stopped, or too busy to read, is a different case: its
machine still acknowledges segments or window probes, and the connection has to stay. Linux's TCP_USER_TIMEOUT does not
distinguish the two cases, so this module reads the state of the connection (TCP_INFO). Keepalive probes distinguish
them, but Linux sends none while data is unacknowledged. Other systems do, so they are used there.

While there is traffic, it looks when data is sent. So it needs a timer only for the last data before a pause.
"""

import socket
import struct
import sys
from collections.abc import Callable
from math import inf
from typing import Any

from twisted.internet.interfaces import IDelayedCall, IReactorTime

LOOKS = 4
"""The number of looks by timer until the machine counts as gone."""
MAP_REFRESH_SECONDS_MIN = 0.1
"""The shortest time between two looks."""
_INFO = struct.Struct("=2xBB20xI28xI")
"""Fields of Linux's struct tcp_info: the number of retransmissions, the number of probes without an answer, the number
of segments without an acknowledgement, and the milliseconds since the last acknowledgement."""


class DeadPeerDetector:
    """Watches one connection until it is `stop`ped. Call `sent` whenever data is sent."""

    def __init__(self, clock: IReactorTime, handle: Any, seconds: float, gone: Callable[[], None]) -> None:
        """Watch the socket `handle`. After about `seconds` without an acknowledgement, either `gone` is called or the
        system ends the connection."""
        self._clock = clock
        self._handle = handle
        self._seconds = seconds
        self._pause = seconds / LOOKS
        self._gone = gone
        self._silent_since: float | None = None
        self._next_look: IDelayedCall | None = None
        self._may_look_at = clock.seconds()
        if sys.platform != "linux":
            self._may_look_at = inf
            _send_probes(handle, seconds)

    def sent(self) -> None:
        """Look whether the machine has acknowledged earlier data, unless that was done just now."""
        if self._clock.seconds() >= self._may_look_at:
            self.stop()
            self._look()

    def stop(self) -> None:
        """Stop watching."""
        if self._next_look is not None and self._next_look.active():
            self._next_look.cancel()

    def _look(self) -> None:
        now = self._clock.seconds()
        self._may_look_at = now + MAP_REFRESH_SECONDS_MIN
        info: bytes = self._handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size)
        sent_again, probes, waiting, silent_ms = _INFO.unpack(info.ljust(_INFO.size, b"\0"))
        is_silent = (sent_again or probes) and silent_ms >= self._pause * 1000
        if not is_silent:
            self._silent_since = None
        elif self._silent_since is None:
            self._silent_since = now
        elif now - self._silent_since >= self._seconds - self._pause:
            self._gone()
            return
        if waiting or sent_again or probes:
            self._next_look = self._clock.callLater(self._pause, self._look)


def _send_probes(handle: Any, seconds: float) -> None:
    """Let the system send a keepalive probe each second, and end the connection after `seconds` without an answer."""
    for name, value in (
        ("TCP_KEEPALIVE", 1),  # macOS's name for the next one
        ("TCP_KEEPIDLE", 1),
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", max(1, int(seconds))),
    ):
        if hasattr(socket, name):
            handle.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
