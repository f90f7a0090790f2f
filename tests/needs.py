"""The programs and privileges that some tests require. Without them a test is skipped; with CI=true it fails."""

import os
import pty
import resource
import shutil
import sys
from collections.abc import Callable
from functools import cache
from importlib.util import find_spec
from typing import NamedTuple, NoReturn

import pytest

from tools.common.browser import find_chromium
from tools.common.preload import compiler
from tools.harness import network, released

OPEN_FILES_MIN = 2000
SFTP_SERVER = "/usr/lib/openssh/sftp-server"


class Requirement(NamedTuple):
    probe: Callable[[], object]
    """Returns a truthy value if this machine meets the requirement."""
    lack: str
    """Completes the sentence "This machine has …"."""


def find_program(*names: str) -> str | None:
    """Return the path of the first installed program. Also searches /usr/sbin, which is not on every user's PATH."""
    path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])
    return next((found for name in names if (found := shutil.which(name, path=path))), None)


def _program(*names: str, package: str) -> Requirement:
    return Requirement(lambda: find_program(*names), f"no {names[0]} (on Debian, install {package})")


def _can_open_terminal() -> bool:
    try:
        for descriptor in pty.openpty():
            os.close(descriptor)
    except OSError:
        return False
    return True


def _allows_many_open_files() -> bool:
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    return hard == resource.RLIM_INFINITY or hard >= OPEN_FILES_MIN


REQUIREMENTS = {
    "btrfs": _program("mkfs.btrfs", package="btrfs-progs"),
    "compiler": Requirement(compiler, "no C compiler (on Debian, install gcc and libc6-dev)"),
    "chromium": Requirement(find_chromium, "no chromium (on Debian, install chromium)"),
    "firefox": _program("firefox-esr", "firefox", package="firefox-esr"),
    "FUSE": Requirement(
        lambda: all(map(os.path.exists, ("/usr/include/fuse3", "/dev/fuse", "/dev/net/tun"))),
        "no FUSE or tun devices, or no headers for FUSE (on Debian, install libfuse3-dev)",
    ),
    "gevent": Requirement(lambda: find_spec("gevent") and find_spec("gunicorn"), "no gevent and gunicorn modules"),
    "git": _program("git", package="git"),
    "kubectl": _program("kubectl", package="kubernetes-client"),
    "logrotate": _program("logrotate", package="logrotate"),
    "node": _program("node", package="nodejs"),
    "npm": _program("npm", package="npm"),
    "peers": Requirement(lambda: find_spec("hpack"), "no clients of other stores (install the extra `peers`)"),
    "prometheus": _program("prometheus", package="prometheus"),
    "promtool": _program("promtool", package="prometheus"),
    "ps": _program("ps", package="procps"),
    "redis-server": _program("redis-server", package="redis-server"),
    "redis-tools": _program("redis-cli", package="redis-tools"),
    "sshfs": Requirement(
        lambda: find_program("sshfs") and os.path.exists(SFTP_SERVER),
        "no sshfs or SFTP server (on Debian, install sshfs and openssh-sftp-server)",
    ),
    "systemd-analyze": _program("systemd-analyze", package="systemd"),
    "xz": Requirement(lambda: find_spec("_lzma"), "no lzma module in Python, which reads .xz files"),
    "history": Requirement(
        lambda: find_program("git") and released.is_available(),
        "no git history with the released commits (run git fetch --unshallow)",
    ),
    "terminals": Requirement(_can_open_terminal, "no pseudo-terminals (as root, mount -t devpts devpts /dev/pts)"),
    "open files": Requirement(_allows_many_open_files, f"a hard limit below {OPEN_FILES_MIN} open files"),
    "root": Requirement(lambda: os.geteuid() == 0, "no root privileges for this user"),
    "network namespaces": Requirement(network.is_possible, "no network namespaces (they need root and iproute2)"),
}


@cache
def missing(name: str) -> str | None:
    """Return what this machine lacks to meet a requirement, or None if it meets it."""
    requirement = REQUIREMENTS[name]
    return None if requirement.probe() else requirement.lack


def need(*names: str) -> None:
    """Require the named `REQUIREMENTS`. Call this from a test or a fixture."""
    for name in names:
        if lack := missing(name):
            unmet(f"this machine has {lack}")


def need_linux(what: str) -> None:
    """Skip the test on other systems, also on CI. `what` names the feature that they lack."""
    if sys.platform != "linux":
        pytest.skip(f"only Linux has {what}")


def unmet(reason: str) -> NoReturn:
    """Report an unmet requirement that only the test itself can probe."""
    if os.environ.get("CI") == "true":
        pytest.fail(f"{reason}; CI must not skip this test", pytrace=False)
    pytest.skip(reason)
