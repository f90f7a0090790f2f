"""`madkv start --join`: a machine with an empty directory obtains its replica number from a cluster.

The machine generates one disk id for all its nodes, and keeps it in the JOINING file until their stores exist. This
makes joining idempotent across crashes, because the managers assign the same number to the same disk.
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
from madkv.operate.groups import POLL_SECONDS, Groups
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
    """The result of joining."""

    number: int
    partitions: int
    disk: bytes
    first: bytes
    """The encoded initial configuration of the manager group."""


def wait_for(machines: Sequence[Address]) -> None:
    """Wait until one of these machines accepts connections, since it may have only just been started.

    Raises Rejected, or OSError if none of them is reachable at all.
    """
    deadline = time.monotonic() + STARTING_SECONDS_MAX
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
        if time.monotonic() >= deadline:
            shown = ", ".join(map(show_address, machines))
            raise Rejected(f"nothing answers at {shown}: start the store there first")
        time.sleep(POLL_SECONDS)  # There is no notification when another process starts listening.


def join(root: Path, address: Address, bind: str, machines: str, files: TLSFiles | None) -> Joined:
    """Join a cluster through any one of its machines, or through all of its separate managers.

    Raises MadKVError, or OSError if the directory is unusable. If the cluster refuses, the directory is left unchanged.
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
        # The managers' leader checks that it can connect, but does not wait for a response.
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
            response = groups.call(MANAGERS, codec.JOIN, codec.fields(disk=disk, address=show_address(address)))
        except MadKVError as error:
            if not isinstance(error.__cause__, Removed) or list(root.glob(f"*/{IDENTITY_FILE}")):
                raise
            # The machine crashed while joining, and was removed. It has no data, so it may rejoin with a new id.
            for place in root.glob("*.[0-9]"):
                rmtree(place)
            (root / JOINING).unlink()
            disk = disk_of(root)
            response = groups.call(MANAGERS, codec.JOIN, codec.fields(disk=disk, address=show_address(address)))
    return Joined(
        codec.take_answer_integer(response, b"replica"),
        codec.take_answer_integer(response, b"partitions"),
        disk,
        codec.take_answer_field(response, b"first"),
    )


def _separate_managers(machines: str, files: TLSFiles | None) -> dict[str, Address]:
    """Return the addresses of the managers that run as separate daemons, keyed by node id.

    Their cluster may never have recorded these addresses, but a joining machine needs them to find the managers.
    """
    addresses = parse_addresses(machines)
    statuses = ask_statuses((f"s0@{show_address(each)}" for each in addresses), files)
    nodes = [parse_node(str(status["node"])) if isinstance(status, dict) else None for status in statuses]
    return {
        f"m.{node.replica or 0}": address
        for node, address in zip(nodes, addresses, strict=True)
        if node is not None and node.partition is None
    }


def check_cluster(manager: Path, machine: str, files: TLSFiles | None) -> None:
    """Raise Rejected if a manager's directory belongs to a different cluster than `machine`, provided that it
    responds.
    """
    try:
        theirs = survey_cluster(machine, files, require_all=False).cluster
    except ClusterUnreachable:
        return
    ours = Identity.from_json((manager / IDENTITY_FILE).read_text()).cluster
    if theirs and theirs != ours:
        raise Rejected(f"{manager.parent} belongs to cluster {ours}; choose an empty --dir to join cluster {theirs}")


def has_joined(root: Path, number: int) -> bool:
    """Return whether the machine in this directory joined its cluster rather than bootstrapping it.

    All nodes of a joined machine share one disk id. A founder may have been killed before its server had one.
    """
    files = [root / node / IDENTITY_FILE for node in (f"m.{number}", f"s0.{number}")]
    return files[1].exists() and len({Identity.from_json(file.read_text()).disk for file in files}) == 1


def disk_of(root: Path) -> bytes:
    """Return the disk id with which a machine joins: the one in its directory, or a new one."""
    path = root / JOINING
    disk = parse_disk_id(path.read_text()) if path.exists() else None
    if disk is None:
        root.mkdir(parents=True, exist_ok=True)
        disk = new_disk_id()
        write_durably(path, f"{disk.hex()}\n")
    return disk
