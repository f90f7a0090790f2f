"""Where a node found others last: hints, in the file ADDRESSES of its directory, with a line for each node.

    arguments kv0:3666,kv1:3666,kv2:3666
    m.1 192.0.2.7:3666
    s0.2 192.0.2.8:3707

For a replica of the same group, this is the address for peers. For others it is the address for clients.

So a node finds the others after a restart although they have moved since it got its arguments, and while no manager
answers. A hint can be wrong at any time: nodes always ask who answers. A line that cannot be read is ignored, and a
missing file costs only time.

If the node has other addresses in its arguments than before, these count, and the hints are ignored. Otherwise a copy
of a whole cluster, started elsewhere with addresses of its own, could find the nodes of the first one.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from threading import Lock

from twisted.logger import Logger

from madkv.addresses import Address, parse_address, show_address
from madkv.errors import InvalidArgument
from madkv.storage.directory import ADDRESSES_FILE, write_durably


class AddressCache(dict[str, Address]):
    """The addresses of other nodes by their names, such as `s0.2`. Change them only by `note`."""

    log = Logger()

    def __init__(self, directory: Path | None = None, arguments: str = "") -> None:
        """Read the file. Without a directory, the hints are only in memory.

        `arguments` has the addresses of other nodes in this one's arguments.
        """
        super().__init__()
        self.run: Callable[[Callable[[], None]], object] = lambda write: write()
        """Runs a write. At first this is at once; a node that serves lets a thread wait for the disk."""
        self._first = f"arguments {arguments}"
        self._path = None if directory is None else directory / ADDRESSES_FILE
        self._text = ""
        self._lock = Lock()
        try:
            text = "" if self._path is None else self._path.read_text()
        except (OSError, UnicodeDecodeError):
            text = ""
        first, *lines = text.splitlines() or [""]
        for line in lines if first == self._first else ():
            name, _, address = line.partition(" ")
            try:
                self[name] = parse_address(address)
            except InvalidArgument:
                pass

    def of(self, group: str) -> list[Address]:
        """Return the addresses of a group's nodes."""
        return [address for name, address in self.items() if name.partition(".")[0] == group]

    def forget(self, *names: str) -> None:
        """Forget where these nodes were. They stay in the file until the next address is noted."""
        for name in names:
            self.pop(name, None)

    def note(self, found: Mapping[str, Address]) -> None:
        """Store the addresses of these nodes. They are on disk when `run` has returned, unless the disk has a fault."""
        if found.items() <= self.items():
            return
        self.update(found)
        if self._path is not None:
            lines = [self._first, *(f"{name} {show_address(self[name])}" for name in sorted(self))]
            self._text = "\n".join(lines) + "\n"
            self.run(self._write)

    def _write(self) -> None:
        """Write the newest text, since threads may come in any order."""
        assert self._path is not None
        with self._lock:
            try:
                write_durably(self._path, self._text)
            except OSError as error:
                self.log.warn("cannot write {path}: {why}", path=str(self._path), why=error.strerror)
