"""This machine's own host name and IP addresses. Resolving a name can block for seconds."""

import array
import socket
import struct
import sys

from madkv.model.addresses import WILDCARDS, Address, is_loopback

LOOPBACK = "127.0.0.1"
_SIOCGIFCONF = 0x8912
_INTERFACES_MAX = 256
_IFREQ = struct.Struct("16x4x4s16x" if sys.maxsize > 2**32 else "16x4x4s8x")
"""Linux's `struct ifreq`, reduced to its IPv4 address."""


def resolve(host: str) -> list[str]:
    """Return a host's IP addresses; empty if the name is unknown or invalid."""
    try:
        return sorted({str(each[4][0]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)})
    except OSError, UnicodeError:
        return []


def is_local(ip: str) -> bool:
    """Return whether an IP address belongs to this machine."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET) as trial:
            trial.bind((ip, 0))
    except OSError:
        return False
    return True


def interface_addresses() -> list[str]:
    """Return the IPv4 addresses of this machine's interfaces, except loopback. Empty on systems other than Linux.

    `psutil.net_if_addrs` would need a netlink socket, which the systemd units forbid.
    """
    if sys.platform != "linux":
        return []
    import fcntl  # commands that run on Windows import this module

    buffer = array.array("B", bytes(_INTERFACES_MAX * _IFREQ.size))
    with socket.socket() as any_socket:
        request = struct.pack("iP", len(buffer), buffer.buffer_info()[0])
        size, _ = struct.unpack("iP", fcntl.ioctl(any_socket, _SIOCGIFCONF, request))
    found = (socket.inet_ntoa(packed) for (packed,) in _IFREQ.iter_unpack(buffer[:size]))
    return [ip for ip in found if not is_loopback(ip)]


def advertised(address: Address) -> Address:
    """Return the address that others should use for a machine that was started at `address`.

    A wildcard is replaced with the host name or, if that only leads to loopback, with an interface's IP address.
    """
    host, port = address
    if host not in WILDCARDS:
        return address
    name = socket.gethostname()
    if any(is_local(ip) and not is_loopback(ip) for ip in resolve(name)):
        return name, port
    return next(iter(interface_addresses()), LOOPBACK), port
