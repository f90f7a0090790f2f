"""Dead-peer detection: notices that the remote host of a TCP connection has stopped acknowledging data.

The kernel would retransmit for many minutes with exponential backoff, so a connection would stay blocked long after the
network has recovered. A stopped or overloaded process is different: its host still acknowledges segments or window
probes, and the connection must be kept. Linux's TCP_USER_TIMEOUT cannot tell the two apart, so this module polls
TCP_INFO. Keepalive probes can tell them apart, but Linux sends none while data is outstanding, so there they cover only
idle connections. On other systems they cover all.

Checks piggyback on outgoing data. A timer is needed only to check the last data sent before an idle period.
"""

import socket
import struct
import sys
from collections.abc import Callable
from math import inf
from typing import Any

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.rpc.tcp_info import tcp_info

POLLS = 4
"""The number of timer-driven polls before the host is considered dead."""
POLL_SECONDS_MIN = 0.1
"""The minimum poll interval."""
IDLE_PROBES = 5
"""On Linux, the number of unanswered keepalive probes after which an idle connection closes. No message waits for it,
so it can tolerate more packet loss than a busy one.
"""
_INFO = struct.Struct("=2xBB20xI28xI84xI")
"""Fields of Linux's struct tcp_info: retransmissions, unanswered probes, unacknowledged segments, milliseconds since
the last acknowledgement, and unsent bytes.
"""


class DeadPeerDetector:
    """A monitor for one connection, active until `stop`. Call `sent` whenever data is sent."""

    def __init__(self, clock: IReactorTime, handle: Any, seconds: float, on_dead: Callable[[], None]) -> None:
        """Monitor the socket `handle`. After about `seconds` without an acknowledgement, either `on_dead` is called or
        the kernel closes the connection. For an idle connection, see IDLE_PROBES.
        """
        self._clock = clock
        self._handle = handle
        self._seconds = seconds
        self._interval = seconds / POLLS
        self._on_dead = on_dead
        self._silent_since: float | None = None
        self._next_poll: IDelayedCall | None = None
        self._earliest_poll = clock.seconds()
        if sys.platform == "linux":
            _send_probes(handle, IDLE_PROBES)
        else:
            self._earliest_poll = inf
            _send_probes(handle, seconds)

    def sent(self) -> None:
        """Check whether earlier data was acknowledged, at most once per POLL_SECONDS_MIN."""
        if self._clock.seconds() >= self._earliest_poll:
            self.stop()
            self._poll()

    def stop(self) -> None:
        """Stop monitoring."""
        if self._next_poll is not None and self._next_poll.active():
            self._next_poll.cancel()

    def _poll(self) -> None:
        now = self._clock.seconds()
        self._earliest_poll = now + POLL_SECONDS_MIN
        retransmits, probes, unacked, silent_ms, unsent_bytes = tcp_info(self._handle, _INFO)
        is_silent = (retransmits or probes) and silent_ms >= self._interval * 1000
        if not is_silent:
            self._silent_since = None
        elif self._silent_since is None:
            self._silent_since = now
        elif now - self._silent_since >= self._seconds - self._interval:
            self._on_dead()
            return
        # Data that a local firewall or a missing route holds back counts as unsent, not as unacknowledged.
        if unacked or unsent_bytes or retransmits or probes:
            self._next_poll = self._clock.callLater(self._interval, self._poll)


def _send_probes(handle: Any, seconds: float) -> None:
    """Configure a keepalive probe every second, and a timeout after `seconds` without a reply."""
    for name, value in (
        ("TCP_KEEPALIVE", 1),  # macOS's name for TCP_KEEPIDLE
        ("TCP_KEEPIDLE", 1),
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", max(1, int(seconds))),
    ):
        if hasattr(socket, name):
            handle.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
