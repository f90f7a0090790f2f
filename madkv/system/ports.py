"""Allocates free ports for new nodes, and reserves them until this process exits."""

import os
import random
import socket
from itertools import islice
from pathlib import Path

OUTGOING_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")
FIRST_OUTGOING = 49_152
"""The start of IANA's ephemeral port range, for systems that do not report their own."""
PORT_MIN = 10_000
PORTS_MIN = 4096
"""The minimum number of candidate ports."""

_allocated: set[int] = set()
_reservations: int | None = None


def candidates() -> list[int]:
    """Return all candidate ports, in random order.

    They must lie outside the ephemeral range. Otherwise a client that keeps dialling a stopped server would eventually
    be assigned the server's port as its source port, and connect to itself.
    """
    try:
        first_outgoing = int(OUTGOING_PORTS.read_text().split()[0])
    except FileNotFoundError:  # not Linux
        first_outgoing = FIRST_OUTGOING
    ports = list(range(PORT_MIN, max(first_outgoing, PORT_MIN + PORTS_MIN)))
    random.SystemRandom().shuffle(ports)
    return ports


def free_ports(count: int) -> list[int]:
    """Return ports that are neither in use nor reserved by a running process of this user. Raises OSError.

    Without reservations, a second cluster could take the port of a killed node and serve its clients.
    """
    ports = list(islice(filter(claim, candidates()), count))
    if len(ports) < count:
        raise OSError(f"fewer than {count} ports are free")
    return ports


def claim(port: int) -> bool:
    """Reserve a port. Return False if it is in use or reserved."""
    if port in _allocated or not _reserve(port):
        return False
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    _allocated.add(port)
    return True


def _reserve(port: int) -> bool:
    """Lock the port's byte in the reservation file until this process exits. Return False if it is already locked."""
    import fcntl  # the helpers for an application's tests import this module, also on Windows

    global _reservations
    if _reservations is None:
        # Never closed, since that would release all locks.
        path = f"/tmp/madkv-ports-{os.getuid()}"  # shared by all processes, regardless of TMPDIR
        _reservations = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.lockf(_reservations, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except BlockingIOError:
        return False
    return True
