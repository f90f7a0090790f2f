"""The options that both daemons have, and what they say of the node. A mistake leads to one line."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import attrs
from twisted.python import usage

from madkv.addresses import Address, parse_addresses, show_address
from madkv.errors import MadKVError
from madkv.limits import REPLICAS_MAX
from madkv.monitor.option import OPTION, read_http
from madkv.node.logs import OPTIONS, check_log_options
from madkv.partitions import MANAGERS, group_name
from madkv.tls import OPTIONS as TLS_OPTIONS
from madkv.tls import TLSFiles, tls_files

COMMON_OPTIONS = [
    ["bind", None, None, "IP address for all ports except that of --http; by default every address of this machine, "
                         "IPv4 and IPv6."],
    ["backer", "b", None, "Directory for the durable data; created if it is missing."],
    ["tls-ca", None, None, "PEM file with the trusted CA; all connections then use TLS."],
    ["tls-cert", None, None, "PEM file with the certificate of this node."],
    ["tls-key", None, None, "PEM file with the key of that certificate."],
    OPTION,
    *OPTIONS,
]  # fmt: skip
"""The last options of both daemons. Environment variables can set those for TLS, too: MADKV_TLS_CA and so on."""


@attrs.frozen
class Setup:
    """A node's place in its group, its ports and its directory."""

    partition: int
    """MANAGERS for a manager."""
    replica: int | None
    """Its number in the group, counted from 0. None for an only replica, which has the name of its group."""
    port: int
    """The port for clients, and of a manager also for servers and operators."""
    p2p_port: int | None = None
    """The port for the other replicas, which may be the same; None for a server in memory."""
    peers: dict[int, Address] = attrs.field(factory=dict)
    """The other replicas' addresses for their peers by number. A server may learn them from the managers instead."""
    backer: Path = Path()
    """The directory. A server in memory does not use it."""
    bind: str = ""
    """The one address on which its ports listen; empty: all."""
    address: str | None = None
    """The address for clients of all nodes of its machine. None if they have different ones."""
    new_disk: bytes = b""
    """The id for an empty directory; empty: a random one."""

    @property
    def group(self) -> str:
        """Return the name of its group."""
        return group_name(self.partition)

    @property
    def node(self) -> str:
        """Return its name."""
        return self.group if self.replica is None else f"{self.group}.{self.replica}"

    @property
    def number(self) -> int:
        """Return its number in the group."""
        return self.replica or 0

    @property
    def ports(self) -> tuple[int, ...]:
        """Return the group's p2p ports by their numbers."""
        every = {number: port for number, (_, port) in self.peers.items()} | {self.number: self.p2p_port or 0}
        return tuple(every[number] for number in sorted(every))


class NodeOptions(usage.Options):
    """Base of the daemons' options. twistd itself would print its whole help before the line about a mistake."""

    program = ""
    """The name of the program, which begins that line."""

    def parseArgs(self, *words: str) -> None:
        """Refuse arguments that are not options."""
        if words:
            raise usage.UsageError(f"{words[0]!r} is not an option: options begin with --")

    def parseOptions(self, options: Any = None) -> None:
        """Parse the command line.

        After a mistake, end the process if twistd has called this, or else raise UsageError.
        """
        try:
            super().parseOptions(options)
        except usage.UsageError as error:
            if self.parent is None:
                raise
            sys.exit(f"{self.program}: {error} (see --help)")

    def postOptions(self) -> None:
        """Check the options of every node, and replace their values: `tls` are TLSFiles or None, `http` an address."""
        try:
            ca, certificate, key = (self[name] for name in TLS_OPTIONS)
            files = tls_files(ca, certificate, key, os.environ)
        except MadKVError as error:
            raise usage.UsageError(str(error)) from None
        if files is not None:
            paths = zip(TLS_OPTIONS, (files.ca, files.certificate, files.key), strict=True)
            files = TLSFiles(*(str(_whole_path(name, path)) for name, path in paths))
        self["tls"] = files
        check_log_options(self)
        with usage_errors("http"):
            self["http"] = None if self["http"] is None else read_http(self["http"])

    def number(self, name: str, least: int, most: int) -> int:
        """Return the value of an option that is an integer in this range."""
        text = self[name]
        if not (text.isascii() and text.isdigit() and len(text) <= 9 and least <= int(text) <= most):
            raise usage.UsageError(f"--{name}: {text!r} is not an integer from {least} to {most}")
        return int(text)

    def setup(self, partition: int, port_name: str) -> Setup:
        """Return what the options say of a node with a directory. `port_name` is the option for its port."""
        port = self.number(port_name, 1, 65_535)
        replica = None if self["replica"] is None else self.number("replica", 0, REPLICAS_MAX - 1)
        p2p_port = port if self["p2p-port"] is None else self.number("p2p-port", 1, 65_535)
        try:
            bind = "" if self["bind"] is None else str(ip_address(self["bind"].removeprefix("[").removesuffix("]")))
        except ValueError:
            raise usage.UsageError(f"--bind: {self['bind']!r} is not an IP address, such as 192.0.2.5 or ::1") from None
        with usage_errors("peers"):
            peers = [] if self["peers"] == "none" else parse_addresses(self["peers"])
        for name in ("p2p-port", "peers"):
            if self[name] != self.defaults[name] and replica is None:
                raise usage.UsageError(f"--{name} goes with --replica")
        if len(peers) > 1 and len(peers) % 2 and (replica or 0) < len(peers):
            # Groups are odd, so this is the whole one.
            own = peers.pop(replica or 0)
            if own[1] != p2p_port:
                where = show_address(own)
                raise usage.UsageError(f"--peers has {where} for this replica, which listens on port {p2p_port}")
        if (replica or 0) > len(peers) and (peers or partition == MANAGERS):
            what = "managers" if partition == MANAGERS else "replicas"
            raise usage.UsageError(f"--replica {replica} of {len(peers) + 1} {what}: they count from 0")
        others = [number for number in range(len(peers) + 1) if number != (replica or 0)] if peers else []
        by_number = dict(zip(others, peers, strict=True))
        return Setup(partition, replica, port, p2p_port, by_number, _whole_path("backer", self["backer"]), bind)


@contextmanager
def usage_errors(option: str) -> Iterator[None]:
    """Turn a MadKVError about an option into a UsageError that names the option."""
    try:
        yield
    except MadKVError as error:
        raise usage.UsageError(f"--{option}: {error}") from None


def _whole_path(option: str, path: str) -> Path:
    """Return the absolute path, since a daemon may change its working directory."""
    try:
        return Path(path).absolute()
    except FileNotFoundError:
        raise usage.UsageError(f"--{option} {path}: the working directory does not exist any more") from None
