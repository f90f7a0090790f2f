"""Runs processes under resource limits, in a new cgroup below this process's own. Needs root, and cgroup v1 or v2."""

import os
import signal
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import attrs

from tools.harness.service import POLL_SECONDS, ServiceError

MOUNTS = Path("/sys/fs/cgroup")
CPU_PERIOD_US = 10_000
"""A process that has used up its quota waits for the next period. A short period thus resembles a slow core."""
CORES_MIN = 1000 / CPU_PERIOD_US
"""The kernel refuses a quota of less than a millisecond."""
LEAF = "madkv-unlimited"
"""In v2, a cgroup that limits its children must be empty. Its processes stay in this child meanwhile."""


@attrs.frozen
class Cgroup:
    """The directory of a cgroup."""

    path: Path
    is_v2: bool

    def command(self) -> list[str]:
        """Return the prefix that runs a command in this cgroup."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self.path / "cgroup.procs")]

    def limit_memory(self, size_bytes: int) -> None:
        """Limit the processes' memory, including their page cache."""
        (self.path / ("memory.max" if self.is_v2 else "memory.limit_in_bytes")).write_text(str(size_bytes))

    def limit_cpu(self, cores: float | None) -> None:
        """Limit the processes' CPU time. None lifts the limit."""
        quota_us = None if cores is None else round(cores * CPU_PERIOD_US)
        if self.is_v2:
            (self.path / "cpu.max").write_text(f"{quota_us or 'max'} {CPU_PERIOD_US}")
        else:
            (self.path / "cpu.cfs_period_us").write_text(str(CPU_PERIOD_US))
            (self.path / "cpu.cfs_quota_us").write_text(str(quota_us or -1))

    def killed(self) -> int:
        """Return how many processes the kernel has killed for lack of memory."""
        words = (self.path / ("memory.events" if self.is_v2 else "memory.oom_control")).read_text().split()
        return int(words[words.index("oom_kill") + 1])


def locate(controller: str, memberships: str) -> Cgroup:
    """Return a process's cgroup for a controller, given the text of its /proc/PID/cgroup. Raises ServiceError."""
    paths = {}
    for line in memberships.splitlines():
        _, controllers, path = line.split(":", 2)
        paths.update(dict.fromkeys(controllers.split(","), path.lstrip("/")))
    if controller in paths:
        return Cgroup(MOUNTS / controller / paths[controller], is_v2=False)
    if "" in paths:
        return Cgroup(MOUNTS / paths[""].removesuffix(LEAF), is_v2=True)
    raise ServiceError(f"this system has no cgroups for {controller}")


@contextmanager
def cgroup(controller: str) -> Iterator[Cgroup]:
    """Create a cgroup with a controller such as `memory`. At the end, kill its processes. Raises OSError."""
    own = locate(controller, Path("/proc/self/cgroup").read_text())
    with ExitStack() as stack:
        if own.is_v2:
            _enable(stack, own.path, controller)
        path = Path(tempfile.mkdtemp(prefix="madkv-", dir=own.path))
        stack.callback(_remove, path)
        yield Cgroup(path, own.is_v2)


def _enable(stack: ExitStack, parent: Path, controller: str) -> None:
    """Give the children of a v2 cgroup a controller, until `stack` is left."""
    control = parent / "cgroup.subtree_control"
    if controller in control.read_text().split():
        return
    leaf = parent / LEAF
    if not leaf.exists():
        leaf.mkdir()
        stack.callback(leaf.rmdir)
        stack.callback(_move, leaf, parent)
        _move(parent, leaf)
    control.write_text(f"+{controller}")
    stack.callback(control.write_text, f"-{controller}")


def _move(source: Path, target: Path) -> None:
    for pid in (source / "cgroup.procs").read_text().split():
        with suppress(ProcessLookupError):
            (target / "cgroup.procs").write_text(pid)


def _remove(path: Path) -> None:
    while pids := (path / "cgroup.procs").read_text().split():
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        time.sleep(POLL_SECONDS)  # These need not be our children, so there is no exit to wait for.
    path.rmdir()
