"""`madkv start`: a durable store in one process, which is a cluster of one manager and one server.

The data directory has a subdirectory for each node, `m.0` and `s0.0`. Further machines can join. Each has its own
replica number, and hosts one replica of every group.
"""

import argparse
import os
import re
import socket
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.logger import FilteringLogObserver, LogLevel, LogLevelFilterPredicate, globalLogBeginner
from twisted.logger import textFileLogObserver as observer_to

from madkv.addresses import WILDCARDS, Address, is_loopback, parse_address, parse_addresses, show_address
from madkv.client.certificates import DIRECTORY as CERTIFICATES
from madkv.console import fail, say
from madkv.errors import MadKVError, Rejected, Removed
from madkv.machine.force_new_cluster import begin_alone
from madkv.machine.join import JOINING, check_cluster, has_joined, join
from madkv.manager.tap import Manager
from madkv.monitor.option import LOOPBACK, http_port, parse_http
from madkv.monitor.probes import not_ready
from madkv.node.node import Node
from madkv.node.options import Setup
from madkv.node.process import EXIT_REMOVED, Process
from madkv.node.reactor import installed_reactor
from madkv.os_errors import explain, reason
from madkv.partitions import MANAGERS, group_name
from madkv.rpc.mux import Mux
from madkv.server.clustered import ClusteredServer
from madkv.settings import Settings
from madkv.storage.directory import IDENTITY_FILE, LOST_AND_FOUND, write_durably
from madkv.tls import tls_files

if TYPE_CHECKING:  # at run time, `cryptography` is imported only if the store issues its own certificates
    from madkv.pki.machine_certificates import MachineCertificates

_NODE = re.compile(r"(?:m|s[0-9]+)\.([0-9])")
ADDRESSES = "ADDRESSES"
"""The file that records the address of the previous start."""
_OTHERS = {ADDRESSES, JOINING, CERTIFICATES, f"{CERTIFICATES}.new"}
POLL_SECONDS = 0.02
"""The poll interval during start-up."""


def run(options: argparse.Namespace) -> int:
    """Run a store until a signal stops it. Return the exit status."""
    try:
        address = options.address or last_address(options.dir)
        bind = bind_of(address[0])
        is_first = begins(options.dir, is_loopback(address[0]) or options.new or options.join is not None)
        joins = options.join is not None and (is_first or (options.dir / JOINING).exists())
        files = tls_files(None, None, None, os.environ)
        own = None if files else own_certificates(options, address[0], bind, is_first)
        if own is not None:
            own.certify()
            files = own.files
        if options.join is not None and not joins:
            check_cluster(options.dir / f"m.{number_in(options.dir)}", options.join, files)
        joined = join(options.dir, address, bind, options.join, files) if joins else None
        goes_alone = begin_alone(options.dir, number_in(options.dir), options.alone, is_first or joins, files)
        http = None if options.http is None else parse_http(options.http)
    except (MadKVError, OSError) as error:
        return fail("start", error, EXIT_REMOVED if isinstance(error, Removed) else 1)
    warnings = FilteringLogObserver(observer_to(sys.stderr), [LogLevelFilterPredicate(LogLevel.warn)])
    globalLogBeginner.beginLoggingTo([warnings], redirectStandardIO=False)
    reactor = installed_reactor()
    root, host = options.dir.absolute(), LOOPBACK if address[0] in WILDCARDS else address[0]
    number = number_in(root) if joined is None else joined.number
    partitions = len(list(root.glob(f"s*.{number}"))) or 1 if joined is None else joined.partitions
    disk = b"" if joined is None else joined.disk

    def setup(partition: int) -> Setup:
        place = root / f"{group_name(partition)}.{number}"
        return Setup(
            partition, number, address[1], address[1], {}, place, bind, address=show_address(address), new_disk=disk
        )

    managers = [(host, address[1]), *([] if joined is None else parse_addresses(options.join))]
    servers = [ClusteredServer(setup(partition), managers, reactor) for partition in range(partitions)]
    is_founder = joined is None and (is_first or not has_joined(root, number))
    settings = Settings(1, (address,)) if is_founder else None
    manager = Manager(setup(MANAGERS), settings, reactor, None if joined is None else joined.first)
    # Start the servers first, so that no cluster is bootstrapped if the port is taken.
    nodes: list[Node] = [*servers, manager]
    services: dict[bytes, Any] = {node.setup.group.encode(): node.client_factory for node in nodes}
    peers = {node.setup.group.encode(): node.peer_service for node in nodes}
    for node in nodes:
        node.client_factory = None
    server = servers[0]
    server.client_factory = Mux(reactor, services, peers)
    process = Process("madkv start", nodes, files)
    if own is not None:
        from madkv.machine.enrol_service import serve_enrolment

        serve_enrolment(process, own.directory, partial(own.certify, [node.setup.node for node in nodes]))
    if http is not None:
        http_port(server, http).setServiceParent(process)
    process.startService()
    reactor.addSystemEventTrigger("before", "shutdown", process.stopService)

    def tell_when_ready() -> None:
        if not process.running:
            return  # shutting down; the stores may already be closed
        if not_ready(server.internals()):
            reactor.callLater(POLL_SECONDS, tell_when_ready)
        else:
            try:
                write_durably(root / ADDRESSES, f"{show_address(address)}\n")
                (root / JOINING).unlink(missing_ok=True)
            except OSError as error:
                process.fail(Rejected(explain(error)))
            cluster = server.internals().service.cluster.decode()
            began = "joined " if joined else "alone in new " if goes_alone else "new " if is_first else ""
            say(f"{began}cluster {cluster}; serving on {show_address(address)}{' with TLS' if files else ''}")
            if options.prepare:
                reactor.stop()

    reactor.callLater(0, tell_when_ready)
    reactor.run()
    return process.status


def own_certificates(options: argparse.Namespace, host: str, bind: str, is_first: bool) -> "MachineCertificates | None":
    """Return the machine's self-managed certificates; None for a store without TLS.

    They are created when a store first becomes reachable from other machines, or when the options require it. A joining
    machine obtains them with its invitation.
    """
    root, has_some = options.dir, (options.dir / CERTIFICATES).exists()
    begins_here = is_first or ((root / ADDRESSES).exists() and is_loopback(last_address(root)[0]))
    makes_some = options.secure or (begins_here and not is_loopback(host))
    if options.insecure or not (has_some or options.secret or (makes_some and options.join is None)):
        return None
    from madkv.machine.enrol import accept
    from madkv.pki.machine_certificates import MachineCertificates

    own = MachineCertificates(root / CERTIFICATES, host, bind)
    if not has_some and options.secret:
        accept(own.directory, options.join, options.secret, is_machine=True)
    elif not has_some:
        own.make()
    return own


def number_in(root: Path) -> int:
    """Return the replica number of the machine in this directory; 0 if there is none."""
    names = os.listdir(root) if root.exists() else []
    return max((int(match[1]) for match in map(_NODE.fullmatch, names) if match), default=0)


def last_address(root: Path) -> Address:
    """Return the address of the previous start, or the loopback default. Raises MadKVError."""
    try:
        return parse_address((root / ADDRESSES).read_text())
    except OSError:
        return LOOPBACK, 3777


def bind_of(host: str) -> str:
    """Return the IP address to listen on, or an empty string for all interfaces.

    A host name binds all interfaces, because a machine's own name often resolves to loopback. Raises Rejected for an
    address of another machine.
    """
    if host in WILDCARDS:
        return ""
    try:
        found = {each[4][0] for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    except OSError as error:
        raise Rejected(f"cannot find the address of {host}: {error.strerror}") from None
    if not any(map(_is_mine, found)):
        raise Rejected(f"{host} is not an address of this machine")
    if isIPAddress(host) or isIPv6Address(host):
        return host
    return str(min(found)) if is_loopback(host) else ""


def _is_mine(address: Any) -> bool:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family) as trial:
        try:
            trial.bind((address, 0))
        except OSError:
            return False
    return True


def begins(root: Path, may_begin: bool) -> bool:
    """Return whether this start creates a new store, because the directory is empty or missing.

    Raises Rejected if the directory is incomplete or holds something else, or if creating a store is not allowed: at an
    address that other machines know, an empty directory may mean a lost or unmounted disk.
    """
    try:
        names = set(os.listdir(root)) - {LOST_AND_FOUND}
    except FileNotFoundError:
        names = set()
    except OSError as error:
        raise Rejected(f"cannot use the directory {root}: {reason(error, root)}") from None
    if IDENTITY_FILE in names:
        raise Rejected(f"{root} is the directory of a single node, which twistd runs: choose another --dir")
    number = number_in(root)
    manager, server = f"m.{number}", f"s0.{number}"
    has_manager, has_server = ((root / node / IDENTITY_FILE).exists() for node in (manager, server))
    # The server's directory is created first, and receives its identity last.
    if (has_server and not has_manager) or (has_manager and server not in names):
        lost = server if has_manager else manager
        raise Rejected(f"{root} has no {lost} any more: put it back, or choose another --dir for a new store")
    if not has_manager and (others := {name for name in names - _OTHERS if not _NODE.fullmatch(name)}):
        raise Rejected(f"{root} has other files, such as {min(others)}: choose an empty --dir for a new store")
    if not has_manager and not may_begin:
        raise Rejected(f"there is no store in {root}: add --new to begin an empty one, or --join to join another")
    return not has_manager
