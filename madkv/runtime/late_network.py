"""Delays a start until the host has its address. After a power cut, DHCP or DNS may return minutes after the host.

If the process exited instead, its supervisor could not tell that from a permanent error, and would give up.
"""

import errno
import signal
import socket
import sys
import time
from collections.abc import Callable

from twisted.logger import LogLevel

from madkv.model.addresses import WILDCARDS, is_loopback
from madkv.runtime.logs import last_line
from madkv.system.console import tell

POLL_SECONDS = 1.0
REPEAT_SECONDS = 60.0
"""The interval at which the reason for waiting is printed again."""


def why_unavailable(host: str) -> str:
    """Return why nothing can listen on `host` yet. Empty if something can, or if waiting would not help."""
    if not host or host in WILDCARDS or is_loopback(host):
        return ""
    try:
        found = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return f"cannot resolve {host}"
    why = ""
    for family, _, _, _, address in found:
        try:
            with socket.socket(family) as trial:
                trial.bind(address)
            return ""
        except OSError as error:
            if error.errno == errno.EADDRNOTAVAIL:
                why = f"{host} is not an address of this machine"
    return why


def wait_for_network(program: str, why_wait: Callable[[], str]) -> None:
    """Block while `why_wait` returns a reason, and print that. SIGTERM and Ctrl-C exit with status 0.

    Call this before the process takes over its signals, or locks its directory.
    """
    why = why_wait()
    if not why:
        return
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    print_at = time.monotonic()
    try:
        while why:
            if time.monotonic() >= print_at:
                tell(last_line(program, f"waiting for the network: {why}", LogLevel.warn))
                print_at = time.monotonic() + REPEAT_SECONDS
            time.sleep(POLL_SECONDS)
            why = why_wait()
    except KeyboardInterrupt:
        sys.exit(0)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)
