"""Samples what a step of the row `life` does to the machines."""

import shutil
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import psutil

from madkv.model.node_id import NodeId
from madkv.status.statuses import Statuses
from madkv.storage.records import Damaged
from madkv.storage.trees import used_bytes


class Meter:
    """The figures of one step, for the machines whose directories are in `root`."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._began = time.monotonic()
        self._first_sizes = self._sizes()
        self._growth = 0.0, 0
        """The largest relative growth of a file, and its bytes."""
        self._memory_bytes: Counter[str] = Counter()
        self._free_bytes = shutil.disk_usage(root).free
        self._first_terms: dict[str, int] = {}
        self._elections: Counter[str] = Counter()
        self._events: Counter[tuple[str, NodeId, int | None]] = Counter()

    @property
    def elections(self) -> int:
        """The new terms of all groups, including those of planned leadership transfers."""
        return self._elections.total()

    def sample(self, statuses: Statuses, pids: dict[str, list[int]]) -> None:
        """Update the figures. `pids` has the processes of each kind."""
        seconds = time.monotonic() - self._began
        for node, status in statuses.items():
            if not status:
                continue
            if status.get("role") == "leader":
                first = self._first_terms.setdefault(node.group, status["term"])
                self._elections[node.group] = max(self._elections[node.group], status["term"] - first)
            # A replica that moves away takes its events with it, so the last sample would not suffice.
            events = [each for each in status.get("events", ()) if each["ago"] <= seconds]
            self._events |= Counter((each["what"], node, each.get("peer")) for each in events)
        for path, size in self._sizes().items():
            if first_size := self._first_sizes.get(path):
                self._growth = max(self._growth, (size / first_size - 1, size - first_size))
        for kind, group in pids.items():
            for pid in group:
                with suppress(psutil.NoSuchProcess):
                    memory = psutil.Process(pid).memory_info()
                    self._memory_bytes[kind] = max(self._memory_bytes[kind], memory.rss - memory.shared)
        self._free_bytes = min(self._free_bytes, shutil.disk_usage(self._root).free)

    def notes(self, other_restarts: int) -> list[str]:
        """Describe the figures. `other_restarts` counts the jobs that started over, apart from snapshots."""
        counts = Counter(what for what, _, _ in self._events.elements())
        # A leader that steps down drops its snapshots without an event. Its successor then begins them again.
        begun = [(node.group, peer) for what, node, peer in self._events.elements() if what == "snapshot begun"]
        restarts = max(counts["snapshot given up"], len(begun) - len(set(begun)))
        share, size = self._growth
        return [
            f"{restarts + other_restarts} started over",
            f"{counts['snapshot installed']} snapshots",
            *([f"a file grew {share:.1%} ({size >> 20} MiB)"] if self._first_sizes else []),
            *(f"{kind} {peak >> 20} MiB" for kind, peak in self._memory_bytes.items()),
            f"{self._free_bytes / 1e9:.1f} GB free",
        ]

    def _sizes(self) -> dict[Path, int]:
        sizes = {}
        for directory in self._root.glob("machine*/data/s*"):
            with suppress(OSError, Damaged):  # The replica is being created or deleted.
                sizes[directory] = used_bytes(directory / "data.mdb")
        return sizes
