"""Free ports for new nodes, reserved until this process ends."""

import fcntl
import os
import random
import socket
from pathlib import Path

OUTGOING_PORTS = Path("/proc/sys/net/ipv4/ip_local_port_range")
FIRST_OUTGOING = 49_152
"""The first port for outgoing connections in IANA's list, for systems that do not report their own."""
PORT_MIN = 10_000
PORTS_MIN = 4096
"""The least number of ports to consider."""

_given: set[int] = set()
_reservations: int | None = None


def candidates() -> list[int]:
    """Return all ports to choose from, in random order.

    The kernel must not use them for outgoing connections. Otherwise a client that calls a stopped server would sooner
    or later get the server's port as its own, and be connected to itself.
    """
    try:
        first_outgoing = int(OUTGOING_PORTS.read_text().split()[0])
    except FileNotFoundError:  # on other systems than Linux
        first_outgoing = FIRST_OUTGOING
    ports = list(range(PORT_MIN, max(first_outgoing, PORT_MIN + PORTS_MIN)))
    random.SystemRandom().shuffle(ports)
    return ports


def free_ports(count: int) -> list[int]:
    """Return ports on which nothing listens, and which no running process of this user has reserved. Raises OSError.

    Without reservations a second cluster could get the port of a killed node, and answer its clients.
    """
    ports: list[int] = []
    sockets: list[socket.socket] = []
    try:
        for port in candidates():
            if len(ports) == count:
                break
            if port in _given or not _reserve(port):
                continue
            try:
                sockets.append(socket.create_server(("127.0.0.1", port)))
            except OSError:
                continue
            ports.append(port)
    finally:
        for each in sockets:
            each.close()
    if len(ports) < count:
        raise OSError(f"fewer than {count} ports are free")
    _given.update(ports)
    return ports


def _reserve(port: int) -> bool:
    """Lock the byte that stands for the port, until this process ends. Return False if another process has it."""
    global _reservations
    if _reservations is None:
        # Never closed, since that would release all locks.
        path = f"/tmp/madkv-ports-{os.getuid()}"  # the same for all processes, whatever TMPDIR is
        _reservations = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.lockf(_reservations, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
    except BlockingIOError:
        return False
    return True
