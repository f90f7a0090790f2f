"""What some tests need of the machine."""

import os
import pty
from functools import cache
from importlib.util import find_spec

from tools.common.preload import compiler


@cache
def missing() -> dict[str, str]:
    """Return what this machine lacks, by the names that tests know."""
    lacks: dict[str, str] = {}
    if compiler() is None:
        lacks["compiler"] = "no C compiler (on Debian, install gcc and libc6-dev)"
    if find_spec("_lzma") is None:
        lacks["xz"] = "no lzma in Python, which reads .xz files"
    try:
        for end in pty.openpty():
            os.close(end)
    except OSError:
        lacks["terminals"] = "no pseudo-terminals (as root, mount -t devpts devpts /dev/pts)"
    return lacks
