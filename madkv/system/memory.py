"""How much memory the page cache may use, on this machine and in this container."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

_CGROUP_FILES = {
    "": ("memory.current", ("memory.max", "memory.high"), ""),
    "memory": ("memory.usage_in_bytes", ("memory.limit_in_bytes",), "total_"),
}
"""For cgroups of version 2 and 1, by controller: the files of the usage and the limits, and the statistics' prefix."""


def cache_bytes_max(root: Path = Path("/")) -> int:
    """Return the memory that is free, or that caches files. Only Linux tells; elsewhere, assume half of all memory."""
    try:
        available = 1024 * _numbers_in(root / "proc/meminfo")["MemAvailable:"]
    except OSError, KeyError, ValueError:
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
    return max(0, min([available, *_room_in_cgroups(root)]))


def _room_in_cgroups(root: Path) -> Iterator[int]:
    """Yield the room under each limit of this process's cgroup and of its ancestors."""
    try:
        memberships = os.fsdecode((root / "proc/self/cgroup").read_bytes()).splitlines()
    except OSError:
        return
    for membership in memberships:
        _, controller, name = membership.split(":", 2)
        if controller not in _CGROUP_FILES:
            continue
        usage_file, limit_files, prefix = _CGROUP_FILES[controller]
        own = PurePosixPath(name.lstrip("/"))
        for cgroup in own, *own.parents:  # A container may see its own cgroup as the root.
            directory = root / "sys/fs/cgroup" / controller / cgroup
            for limit_file in limit_files:
                with suppress(OSError, KeyError, ValueError):  # The limit may be "max".
                    free = int((directory / limit_file).read_bytes()) - int((directory / usage_file).read_bytes())
                    statistics = _numbers_in(directory / "memory.stat")
                    yield free + statistics[f"{prefix}active_file"] + statistics[f"{prefix}inactive_file"]


def _numbers_in(path: Path) -> dict[str, int]:
    return {name: int(number) for name, number, *_ in map(str.split, path.read_text("ascii").splitlines())}
