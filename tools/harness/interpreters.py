"""Selects the interpreters that run the nodes of a temporary cluster. Clients and tools stay on this one.

`MADKV_NODE_PYTHON=pypy3` runs all nodes on that program. With several programs, separated by commas, the replicas of
each group take them in turn, which makes a mixed cluster. Each program needs MadKV's dependencies, and runs the code
of this checkout.
"""

import os
import shutil
import subprocess
import sys
from functools import cache

from madkv.local.cluster import ClusterError

VARIABLE = "MADKV_NODE_PYTHON"
PYPY = "pypy3"
"""The program on the PATH that the tests and benchmarks of PyPy use."""
NO_PYPY = f"no {PYPY} with MadKV's dependencies (on Debian, run .ci/install-pypy DIR, and put DIR/bin on the PATH)"


def node_pythons() -> list[str]:
    """Return the paths of the interpreters that the environment selects. Raises ClusterError."""
    paths = []
    for name in filter(None, map(str.strip, os.environ.get(VARIABLE, "").split(","))):
        if (path := shutil.which(name)) is None:
            raise ClusterError(f"{VARIABLE} names {name}, which is not a program")
        paths.append(os.path.abspath(path))
    return paths or [sys.executable]


@cache
def pypy_version() -> str | None:
    """Return the version of the PyPy on the PATH, or None if there is none that can run a node."""
    code = "import sys, attrs, lmdb, twisted; assert sys.version_info >= (3, 11); print(*sys.pypy_version_info[:3])"
    try:
        done = subprocess.run([PYPY, "-c", code], capture_output=True, text=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return None
    return ".".join(done.stdout.split())
