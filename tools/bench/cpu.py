"""The CPU time of other processes."""

from collections.abc import Iterable
from contextlib import suppress

import psutil


def cpu_of(pids: Iterable[int]) -> float:
    """Return the user and system time of the processes in seconds, ignoring any that have exited."""
    total = 0.0
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            times = psutil.Process(pid).cpu_times()
            total += times.user + times.system
    return total
