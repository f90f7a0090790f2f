"""`madkv start --join`: how a machine with an empty directory gets a number in a cluster.

The machine draws a disk id for all of its nodes, and keeps it in the file JOINING until they have their stores. So it
can ask again after a crash: the managers give the same number to the same disk.
"""

import errno
import socket
import time
from collections.abc import Sequence
from pathlib import Path
from shutil import rmtree

import attrs

from madkv.addresses import Address, parse_addresses, show_address, show_nodes
from madkv.errors import ClusterUnreachable, InvalidArgument, MadKVError, Rejected, Removed
from madkv.limits import ATTEMPT_SECONDS_MAX
from madkv.node_id import parse_node
from madkv.operate.groups import PAUSE_SECONDS, Groups
from madkv.os_errors import holder_of_port
from madkv.partitions import MANAGERS
from madkv.status.query import ask_statuses
from madkv.status.survey import survey_cluster
from madkv.storage.directory import IDENTITY_FILE, Identity, new_disk_id, parse_disk_id, write_durably
from madkv.tls import TLSFiles
from madkv.wire import codec
from madkv.wire.boxes import field

JOINING = "JOINING"
STARTING_SECONDS_MAX = 10.0


@attrs.frozen
class Joined:
    """What a machine learns when it joins."""

    number: int
    partitions: int
    disk: bytes
    first: bytes
    """The first managers of the cluster, encoded."""


def wait_for(machines: Sequence[Address]) -> None:
    """Wait until one of these machines accepts connections: it may have been started just now.

    Raises Rejected, or OSError if none of them can be reached at all.
    """
    ends = time.monotonic() + STARTING_SECONDS_MAX
    while True:
        errors: list[OSError] = []
        for address in machines:
            try:
                socket.create_connection(address, ATTEMPT_SECONDS_MAX).close()
                return
            except OSError as error:
                errors.append(error)
        if not any(isinstance(error, ConnectionRefusedError) for error in errors):
            raise errors[0]
        if time.monotonic() >= ends:
            shown = ", ".join(map(show_address, machines))
            raise Rejected(f"nothing answers at {shown}: start the store there first")
        time.sleep(PAUSE_SECONDS)  # The system does not tell when another process begins to listen.


def join(root: Path, address: Address, bind: str, machines: str, files: TLSFiles | None) -> Joined:
    """Join the cluster of these machines, of which one is enough, or of separate managers, which all must be named.

    Raises MadKVError, or OSError for a directory that cannot be used. If the cluster refuses, the directory is as
    before.
    """
    was_there, has_asked = root.exists(), (root / JOINING).exists()
    try:
        return _ask_to_join(root, address, bind, machines, files)
    except MadKVError as error:
        is_refused = isinstance(error, (ClusterUnreachable, InvalidArgument, Rejected)) or isinstance(
            error.__cause__, Rejected
        )
        if is_refused and not has_asked:
            (root / JOINING).unlink(missing_ok=True)
            if not was_there:
                root.rmdir()
        raise


def _ask_to_join(root: Path, address: Address, bind: str, machines: str, files: TLSFiles | None) -> Joined:
    disk = disk_of(root)
    family = socket.AF_INET6 if ":" in bind else socket.AF_INET
    try:
        # The leading manager checks that it can connect. An answer would come from a node.
        port = socket.create_server((bind, address[1]), family=family)
    except OSError as error:
        holder = f" by {holder_of_port(address[1])}" if error.errno == errno.EADDRINUSE else ""
        raise Rejected(f"cannot listen on {show_address(address)}: {error.strerror}{holder}") from None
    with port:
        wait_for(parse_addresses(machines))
        groups = Groups(machines, files, require_all=True)
        if managers := _separate_managers(machines, files):
            groups.call(MANAGERS, codec.MOVE, field(b"nodes", show_nodes(managers).encode()))
        try:
            answer = groups.call(MANAGERS, codec.JOIN, codec.fields(disk=disk, address=show_address(address)))
        except MadKVError as error:
            if not isinstance(error.__cause__, Removed) or list(root.glob(f"*/{IDENTITY_FILE}")):
                raise
            # It failed while it was joining, and was removed. It has no data, so it may join with a new id.
            for place in root.glob("*.[0-9]"):
                rmtree(place)
            (root / JOINING).unlink()
            disk = disk_of(root)
            answer = groups.call(MANAGERS, codec.JOIN, codec.fields(disk=disk, address=show_address(address)))
    return Joined(
        codec.take_answer_integer(answer, b"replica"),
        codec.take_answer_integer(answer, b"partitions"),
        disk,
        codec.take_answer_field(answer, b"first"),
    )


def _separate_managers(machines: str, files: TLSFiles | None) -> dict[str, Address]:
    """Return where the managers are that have a port of their own, by their names.

    Their cluster may never have needed these addresses. A machine that joins finds the managers by them.
    """
    addresses = parse_addresses(machines)
    said = ask_statuses((f"s0@{show_address(each)}" for each in addresses), files)
    nodes = [parse_node(str(status["node"])) if isinstance(status, dict) else None for status in said]
    return {
        f"m.{node.replica or 0}": address
        for node, address in zip(nodes, addresses, strict=True)
        if node is not None and node.partition is None
    }


def check_cluster(manager: Path, machine: str, files: TLSFiles | None) -> None:
    """Raise Rejected if the directory of a manager belongs to another cluster than a machine, if that answers."""
    try:
        theirs = survey_cluster(machine, files, require_all=False).cluster
    except ClusterUnreachable:
        return
    ours = Identity.from_json((manager / IDENTITY_FILE).read_text()).cluster
    if theirs and theirs != ours:
        raise Rejected(f"{manager.parent} belongs to cluster {ours}; choose an empty --dir to join cluster {theirs}")


def has_joined(root: Path, number: int) -> bool:
    """Return whether the machine in this directory has joined its cluster, and did not found it.

    Then all of its nodes have one disk id. A founder may have been killed before its server had one.
    """
    files = [root / node / IDENTITY_FILE for node in (f"m.{number}", f"s0.{number}")]
    return files[1].exists() and len({Identity.from_json(file.read_text()).disk for file in files}) == 1


def disk_of(root: Path) -> bytes:
    """Return the disk id with which a machine joins, from its directory; a new one for an empty directory."""
    path = root / JOINING
    disk = parse_disk_id(path.read_text()) if path.exists() else None
    if disk is None:
        root.mkdir(parents=True, exist_ok=True)
        disk = new_disk_id()
        write_durably(path, f"{disk.hex()}\n")
    return disk
