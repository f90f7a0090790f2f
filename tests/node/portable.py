"""Run `twistd` without Linux-only APIs, and with macOS's open-file limits.

    python -m tests.node.portable -n madkv-server --listen 127.0.0.1:0

This approximates macOS on Linux by deleting names from Python's modules before anything else is imported.
"""

import fcntl
import os
import resource
import select
import signal
import socket
import sys
from typing import Any

OPEN_FILES_MAX = 10_240
MISSING: dict[Any, tuple[str, ...]] = {
    os: (
        *("posix_fallocate", "posix_fadvise", "fdatasync", "memfd_create", "eventfd", "pidfd_open", "splice"),
        *("sched_getaffinity", "sched_setaffinity", "getrandom", "copy_file_range", "sendfile"),
        *("O_TMPFILE", "O_DIRECT", "O_PATH", "O_NOATIME", "O_RSYNC", "O_LARGEFILE"),
    ),
    signal: ("sigwaitinfo", "sigtimedwait", "SIGPWR", "SIGPOLL", "SIGSTKFLT", "SIGRTMIN", "SIGRTMAX"),
    socket: (
        *("TCP_USER_TIMEOUT", "TCP_KEEPIDLE", "TCP_QUICKACK", "TCP_CORK", "TCP_DEFER_ACCEPT", "TCP_SYNCNT"),
        *("SO_DOMAIN", "SO_PROTOCOL", "SO_PEERCRED", "SO_BINDTODEVICE", "SO_MARK", "SOCK_CLOEXEC", "SOCK_NONBLOCK"),
        *("MSG_NOSIGNAL", "MSG_MORE", "MSG_ERRQUEUE", "AF_NETLINK", "AF_PACKET", "AF_VSOCK"),
    ),
    fcntl: ("F_OFD_SETLK", "F_OFD_SETLKW", "F_OFD_GETLK", "F_SETPIPE_SZ", "F_GETPIPE_SZ", "F_ADD_SEALS"),
    resource: ("prlimit", "RLIMIT_MSGQUEUE", "RLIMIT_NICE", "RLIMIT_RTPRIO", "RLIMIT_SIGPENDING"),
    select: tuple(name for name in dir(select) if name.lower().startswith("epoll")),
}


def emulate_macos() -> None:
    """Delete the Linux-only names, and emulate macOS's open-file limits."""
    for module, names in MISSING.items():
        for name in names:
            if hasattr(module, name):
                delattr(module, name)
    setrlimit, getrlimit = resource.setrlimit, resource.getrlimit
    setrlimit(resource.RLIMIT_NOFILE, (256, getrlimit(resource.RLIMIT_NOFILE)[1]))

    def limit_of(which: int) -> tuple[int, int]:
        soft, hard = getrlimit(which)
        return soft, resource.RLIM_INFINITY if which == resource.RLIMIT_NOFILE else hard

    def limit(which: int, limits: tuple[int, int]) -> None:
        if which == resource.RLIMIT_NOFILE:
            if not 0 <= limits[0] <= OPEN_FILES_MAX:
                raise ValueError("current limit exceeds maximum limit")
            limits = limits[0], getrlimit(which)[1]
        setrlimit(which, limits)

    resource.getrlimit, resource.setrlimit = limit_of, limit


if __name__ == "__main__":
    emulate_macos()
    from twisted.scripts.twistd import run

    sys.argv[0] = "twistd"
    run()
