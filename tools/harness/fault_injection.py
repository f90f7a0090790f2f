"""Injects sync failures and wall-clock skew into a store.

Each member preloads `faults.c`, which is controlled by files in `<root>/faults`. So do clients started within
`for_clients`.
"""

import os
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from madkv.model.node_id import NodeId
from tools.common import preload
from tools.harness.store import Store

SOURCE = Path(__file__).with_name("faults.c")
CLIENTS = "clients"
_SECONDS = struct.Struct("=q")


class FaultInjector:
    """Controls the syncs and clocks of a store's members, once `enable` has been called."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._faults = store.root.absolute() / "faults"
        self._library: Path | None = None

    def enable(self) -> None:
        """Build the library, and preload it into all members that start from now on. Raises preload.NoCompiler."""
        self._faults.mkdir(parents=True)
        self._library = preload.build(SOURCE, self._faults)
        self.set_clocks([*map(str, self._store.members), CLIENTS], 0)
        for member in self._store.members:
            variables = self._variables(str(member))
            self._store.prefixes[member] = ["env", *(f"{name}={value}" for name, value in variables.items())]

    @contextmanager
    def for_clients(self) -> Iterator[None]:
        """Also preload the library into clients that this process starts within this context."""
        before = dict(os.environ)
        os.environ.update(self._variables(CLIENTS) if self._library else {})
        try:
            yield
        finally:
            os.environ.clear()
            os.environ.update(before)

    def set_clocks(self, names: Iterable[str], seconds: int) -> None:
        """Set the wall-clock offset of the named members, or of CLIENTS."""
        for name in names:
            file = os.open(self._clock(name), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
            try:
                # Use a single write without truncation, because the file is memory-mapped.
                os.pwrite(file, _SECONDS.pack(seconds), 0)
            finally:
                os.close(file)

    def fail_syncs(self, node: NodeId) -> None:
        """Make all disk syncs of a member fail."""
        self._trigger(str(node)).touch()

    def restore_syncs(self, node: NodeId) -> None:
        """Undo `fail_syncs`."""
        self._trigger(str(node)).unlink()

    def _clock(self, name: str) -> Path:
        return self._faults / f"{name}.clock"

    def _trigger(self, name: str) -> Path:
        return self._faults / f"{name}.syncs"

    def _variables(self, name: str) -> dict[str, str]:
        return {
            "LD_PRELOAD": str(self._library),
            "MADKV_CLOCK": str(self._clock(name)),
            "MADKV_FAILING_SYNC": str(self._trigger(name)),
        }
