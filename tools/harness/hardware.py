"""Describes the machine on which a benchmark runs."""

import importlib.metadata
import os
import platform
import re
from pathlib import Path

import psutil

import madkv
from tools.common.checkout import revision


def machine_facts(data: Path | None = None) -> dict[str, str]:
    """Describe the hardware and software; with `data`, also the niceness and that directory's file system."""
    more = {} if data is None else {"niceness": str(os.nice(0)), "file system": filesystem_of(data)}
    return {
        "processor": _processor(),
        "cores": f"{os.cpu_count()}",
        "memory": f"{os.sysconf('SC_PAGE_SIZE') * os.sysconf('SC_PHYS_PAGES') / (1 << 30):.1f} GiB",
        "kernel": f"{platform.system()} {platform.release()} ({platform.machine()})",
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "twisted": importlib.metadata.version("twisted"),
        "madkv": madkv.__version__,
        "revision": revision(),
        **more,
    }


def filesystem_of(directory: Path) -> str:
    """Return the directory's file system type, taken from the longest matching mount point."""
    here = directory.resolve()
    above = [
        (len(Path(each.mountpoint).parts), each.fstype)
        for each in psutil.disk_partitions(all=True)
        if here.is_relative_to(each.mountpoint)
    ]
    return max(above, default=(0, "unknown"))[1]


def _processor() -> str:
    try:
        match = re.search(r"^model name\s*:\s*(.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    except OSError:
        match = None
    return match[1].strip() if match else platform.processor() or platform.machine()
