"""The command-line options that the daemons share, and the node setup that they describe."""

import os
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from twisted.python import usage

from madkv.errors import MadKVError
from madkv.limits import REPLICAS_MAX
from madkv.model.addresses import Address, is_loopback, parse_addresses, show_address
from madkv.model.advice import TLS_OR_INSECURE
from madkv.model.partitions import MANAGERS
from madkv.monitor.option import OPTION, parse_http
from madkv.node.setup import Setup
from madkv.runtime.late_network import wait_for_network, why_unavailable
from madkv.runtime.logs import OPTIONS, check_log_options, twistd_options
from madkv.storage.directory.directory import IDENTITY_FILE
from madkv.system.local_addresses import LOOPBACK
from madkv.tap.launcher import remove_stale_pid_file
from madkv.tls import OPTIONS as TLS_OPTIONS
from madkv.tls import TLSFiles, tls_files

COMMON_OPTIONS = [
    ["bind", None, None, f"IP address to listen on, except for --http; by default {LOOPBACK}, or with TLS or "
                         "--insecure all local addresses, IPv4 and IPv6."],
    ["backer", "b", None, "Data directory; created if missing."],
    ["tls-ca", None, None, "PEM file with the trusted CA; all connections then use TLS."],
    ["tls-cert", None, None, "PEM file with this node's certificate."],
    ["tls-key", None, None, "PEM file with the certificate's private key."],
    OPTION,
    *OPTIONS,
]  # fmt: skip
"""The options that follow each daemon's own in its help. The TLS options can also be set through MADKV_TLS_CA and so
on.
"""


class DaemonOptions(usage.Options):
    """The base class of the daemons' options. It reports usage errors in one line, without twistd's full help."""

    program = ""
    """The program name that prefixes that line."""

    def parseOptions(self, options: Any = None) -> None:
        """Parse the command line. On a usage error, exit if running under twistd, and raise UsageError otherwise."""
        if (twistd := self.parent) is not None and twistd.get("pidfile") and twistd.get("rundir", ".") != ".":
            # twistd would look for a running daemon before it changes the directory, and so in the wrong place.
            twistd["pidfile"] = os.path.abspath(os.path.join(twistd["rundir"], twistd["pidfile"]))
        try:
            super().parseOptions(options)
        except usage.UsageError as error:
            if self.parent is None:
                raise
            sys.exit(f"{self.program}: {error} (see --help)")
        if self.parent is not None:  # This is the last moment before twistd checks its pid file.
            wait_for_network(self.program, self.why_wait)
            if pid_file := twistd_options(self).get("pidfile"):
                remove_stale_pid_file(Path(pid_file))

    def postOptions(self) -> None:
        """Check the options that concern twistd's own."""
        check_log_options(self)
        _check_pid_file(twistd_options(self))

    def why_wait(self) -> str:
        """Return what the daemon still lacks of its network; empty if it should start."""
        raise NotImplementedError


class NodeOptions(DaemonOptions):
    """The options that servers and managers share."""

    optFlags = [["insecure", None, "Do without TLS: anyone who can reach the node can read and change all data."]]

    def parseArgs(self, *words: str) -> None:
        """Reject positional arguments."""
        if words:
            raise usage.UsageError(f"{words[0]!r} is not an option: options start with --")

    def why_wait(self) -> str:
        """Return what a restarting node still lacks of its network. A first start fails instead, to show a typo."""
        setup = self.get("setup")
        if setup is None or setup.p2p_port is None or not os.path.exists(setup.backer / IDENTITY_FILE):
            return ""
        http_host = "" if self["http"] is None else self["http"][0]
        return why_unavailable(setup.bind) or why_unavailable(http_host)

    def postOptions(self) -> None:
        """Validate and convert the common options: `tls` becomes TLSFiles or None, and `http` an address."""
        try:
            ca, certificate, key = (self[name] for name in TLS_OPTIONS)
            files = tls_files(ca, certificate, key, os.environ)
        except MadKVError as error:
            raise usage.UsageError(str(error)) from None
        if files is not None:
            paths = zip(TLS_OPTIONS, (files.ca, files.certificate, files.key), strict=True)
            files = TLSFiles(*(str(_absolute_path(name, path)) for name, path in paths))
        self["tls"] = files
        super().postOptions()
        with usage_errors("http"):
            self["http"] = None if self["http"] is None else parse_http(self["http"])

    def number(self, name: str, least: int, most: int) -> int:
        """Return an option's value as an integer in this range."""
        text = self[name]
        if not (text.isascii() and text.isdigit() and len(text) <= 9 and least <= int(text) <= most):
            raise usage.UsageError(f"--{name}: {text!r} is not an integer from {least} to {most}")
        return int(text)

    def backer(self) -> Path:
        """Return the data directory as an absolute path."""
        if not self["backer"]:  # most likely an unset variable
            raise usage.UsageError("--backer is empty: write . for the current directory")
        if not os.path.isabs(self["backer"]) and twistd_options(self).get("rundir", ".") != ".":
            raise usage.UsageError("--backer must be an absolute path with twistd's --rundir")
        return _absolute_path("backer", self["backer"])

    @property
    def may_be_exposed(self) -> bool:
        """Whether the node may serve other machines."""
        return self["tls"] is not None or bool(self["insecure"])

    def check_exposure(self, hosts: Iterable[str]) -> None:
        """Raise UsageError if one of these hosts is not loopback, unless the node may serve other machines."""
        for host in hosts:
            if not (is_loopback(host) or self.may_be_exposed):
                raise usage.UsageError(f"{host} is not a loopback address: {TLS_OR_INSECURE}")

    def setup(self, partition: int, port_name: str, others: Iterable[Address]) -> Setup:
        """Return the setup of a node with a data directory.

        `port_name` is the option for its client port, and `others` are the nodes of other groups that it names.
        """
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
                raise usage.UsageError(f"--{name} requires --replica")
        if len(peers) > 1 and len(peers) % 2 and (replica or 0) < len(peers):
            # Group sizes are odd, so the list includes this replica.
            own = peers.pop(replica or 0)
            if own[1] != p2p_port:
                where = show_address(own)
                raise usage.UsageError(f"--peers has {where} for this replica, which listens on port {p2p_port}")
        if (replica or 0) > len(peers) and (peers or partition == MANAGERS):
            what = "managers" if partition == MANAGERS else "replicas"
            raise usage.UsageError(f"--replica {replica} of {len(peers) + 1} {what}: numbers start at 0")
        hosts = [bind] if bind else [host for host, _ in (*others, *peers)]
        self.check_exposure(hosts)
        if not bind and not self.may_be_exposed:
            bind = "::1" if "::1" in hosts else LOOPBACK
        numbers = [number for number in range(len(peers) + 1) if number != (replica or 0)] if peers else []
        by_number = dict(zip(numbers, peers, strict=True))
        backer = self.backer()
        return Setup(partition, replica, port, p2p_port, by_number, backer, bind, is_insecure=bool(self["insecure"]))


@contextmanager
def usage_errors(option: str) -> Iterator[None]:
    """Turn a MadKVError about an option into a UsageError that names the option."""
    try:
        yield
    except MadKVError as error:
        raise usage.UsageError(f"--{option}: {error}") from None


def _check_pid_file(twistd: Mapping[str, Any]) -> None:
    """Raise UsageError if twistd will fail to write its pid file, which it would report with a traceback."""
    path = twistd.get("pidfile")
    if path and not twistd.get("chroot") and not os.access(os.path.dirname(path) or ".", os.W_OK):
        raise usage.UsageError(f"cannot write {path}, see twistd's --pidfile: its directory is missing or read-only")


def _absolute_path(option: str, path: str) -> Path:
    """Return the absolute path, since a daemon may change its working directory."""
    try:
        return Path(path).absolute()
    except FileNotFoundError:
        raise usage.UsageError(f"--{option} {path}: the working directory does not exist any more") from None
