"""The address cache: the last known address of each other node, kept in the ADDRESSES file, one per line.

    arguments kv0:3666,kv1:3666,kv2:3666
    m.1 192.0.2.7:3666
    s0.2 192.0.2.8:3707

Replicas of the same group are listed with their peer address, and all other nodes with their client address.

An IP address never erases a host name, which is still valid after that IP address has changed. The node then has two
lines, with the name first.

The cache lets a restarted node find others that have moved since it was configured, even while no manager is available.
Any entry may be stale, so nodes always verify who responds. Malformed lines are ignored, and a missing file only costs
time.

If the addresses on the command line have changed, they take precedence and the cache is discarded. Otherwise a copy of
a whole cluster, started elsewhere with its own addresses, could connect to the original.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from threading import Lock

from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.logger import Logger

from madkv.errors import InvalidArgument
from madkv.model.addresses import Address, parse_address, show_address
from madkv.storage.directory.directory import ADDRESSES_FILE, write_durably
from madkv.system.small_files import read_text


class AddressCache(dict[str, Address]):
    """The addresses of other nodes by name, such as `s0.2`. Add entries only through `record`."""

    log = Logger()

    def __init__(self, directory: Path | None = None, arguments: str = "") -> None:
        """Load the file. Without a directory, the cache is in memory only.

        `arguments` lists the addresses of other nodes on this node's command line.
        """
        super().__init__()
        self._in_background: Callable[[Callable[[], None]], object] | None = None
        self._header = f"arguments {arguments}"
        self._path = None if directory is None else directory / ADDRESSES_FILE
        self._names: dict[str, Address] = {}  # by node: the host name that an IP address has superseded
        self._text = ""
        self._lock = Lock()
        try:
            text = "" if self._path is None else read_text(self._path)
        except OSError, UnicodeDecodeError:
            text = ""
        header, *lines = text.splitlines() or [""]
        for line in lines if header == self._header else ():
            name, _, address = line.partition(" ")
            with suppress(InvalidArgument):
                self._set(name, parse_address(address))

    def of(self, group: str) -> list[Address]:
        """Return the addresses of a group's nodes."""
        return [address for name, address in self.items() if name.partition(".")[0] == group]

    def candidates(self, name: str) -> list[Address]:
        """Return a node's last known address and, if that is an IP address, its last known host name."""
        return [known[name] for known in (self, self._names) if name in known]

    def _set(self, name: str, address: Address) -> None:
        if _is_named(address):
            self._names.pop(name, None)
        elif name in self and _is_named(self[name]):
            self._names[name] = self[name]
        self[name] = address

    def forget(self, *names: str) -> None:
        """Evict these nodes. They stay in the file until its next write."""
        for name in names:
            self.pop(name, None)
            self._names.pop(name, None)

    def record(self, found: Mapping[str, Address]) -> None:
        """Store these nodes' addresses. They are durable on return, until `write_in_background` is called."""
        if found.items() <= self.items():
            return
        for name, address in found.items():
            self._set(name, address)
        if self._path is not None:
            lines = [f"{name} {show_address(each)}" for name in sorted(self) for each in self.candidates(name)[::-1]]
            self._text = "\n".join((self._header, *lines)) + "\n"
            if self._in_background is None:
                self._write()
            else:
                self._in_background(self._write)

    def write_in_background(self, run: Callable[[Callable[[], None]], object]) -> None:
        """From now on, pass each write of the file to `run`, which executes it on another thread."""
        self._in_background = run

    def _write(self) -> None:
        """Write the latest text rather than the text at scheduling time, since threads may run in any order."""
        assert self._path is not None
        with self._lock:
            try:
                write_durably(self._path, self._text)
            except OSError as error:
                self.log.warn("cannot write {path}: {why}", path=str(self._path), why=error.strerror)


def _is_named(address: Address) -> bool:
    return not (isIPAddress(address[0]) or isIPv6Address(address[0]))
