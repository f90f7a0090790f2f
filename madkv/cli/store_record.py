"""Reads a machine's data directory, to learn the addresses and the certificate with which to reach its store."""

import copy
import os
import re
import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from madkv.client.certificates import DIRECTORY, FILES, VARIABLES, default_tls_files
from madkv.errors import MadKVError, Rejected
from madkv.model.addresses import (
    WILDCARDS,
    Address,
    parse_address,
    show_address,
)
from madkv.model.advice import first_start
from madkv.storage.directory.directory import (
    ADDRESSES_FILE,
    IDENTITY_FILE,
    WrongDirectory,
    locked_for_reading,
    read_identity,
)
from madkv.storage.directory.machine_record import MachineRecord, TLSMode, read_record
from madkv.system.os_errors import explain
from madkv.system.small_files import read_text
from madkv.tls import TLSFiles

CONNECT_SECONDS_MAX = 1.0


def record_in(root: Path) -> MachineRecord:
    """Return a directory's addresses, TLS mode and cluster id. Version 0.1.0 wrote no record, so infer them there."""
    record = read_record(root)
    if record is None:
        try:
            address = parse_address(read_text(root / ADDRESSES_FILE, errors="replace"))
        except FileNotFoundError, NotADirectoryError, MadKVError:
            why = f"there is no store in {root}: --dir is the data directory of `madkv start`"
            if os.path.isdir(root):  # A machine that waits for its peers may have no files yet.
                why += f". A machine that is still starting logs why: {first_start('machines')}"
            raise Rejected(why) from None
        except OSError as error:
            raise Rejected(explain(error)) from None
        record = MachineRecord(address, TLSMode.MANAGED, peers=_cached_peers(root, address))
    elif not record.cluster:  # The machine has not served yet.
        return record
    # The record's cluster id is outdated after an --alone start that has not served yet, or that version 0.1.0 ran.
    with suppress(OSError, MadKVError):
        for path in root.glob(f"m.*/{IDENTITY_FILE}"):
            return copy.replace(record, cluster=read_identity(path.parent).cluster)  # type: ignore[arg-type]
    return record


def _cached_peers(root: Path, own: Address) -> dict[int, Address]:
    """Return the other machines in the nodes' address caches. A server's cache wins, as it preserves host names."""
    peers = {}
    with suppress(OSError, MadKVError):
        for path in sorted(root.glob(f"[ms]*/{ADDRESSES_FILE}")):
            for number, address in re.findall(r"(?m)^m\.([0-9]) (.+)$", read_text(path, errors="replace")):
                peers[int(number)] = parse_address(address)
    return {number: address for number, address in peers.items() if address != own}


def files_in(root: Path, record: MachineRecord) -> TLSFiles | None:
    if record.tls is TLSMode.OFF or not os.path.exists(root / DIRECTORY) or not os.environ.keys().isdisjoint(VARIABLES):
        return None
    files = TLSFiles(*(str(root.absolute() / DIRECTORY / name) for name in FILES))
    if not os.access(files.key, os.R_OK):
        raise Rejected(f"cannot read {files.key}: run this as the user of the store")
    return files


def choose(records: dict[Path, MachineRecord], files: TLSFiles | None) -> str:
    """Return the address of the first running machine, falling back to a running peer and then to the first machine."""
    own = [(root, record, address) for root, record in records.items() for address in _own_addresses(record)]
    taken = {}
    for root, record, address in own:
        if _accepts(address):
            where = show_address(address)
            found = cluster_at(where, files) if record.cluster else ""
            if found and found == record.cluster:
                return where
            if not found and _is_running(root):  # A machine that is starting does not name its cluster yet.
                return _running_peer([record], files) or where
            taken[where] = root
    if peer := _running_peer(records.values(), files):
        return peer
    for where, root in taken.items():
        raise Rejected(
            f"the store in {root} is not running, and {where} now belongs to another store. "
            f"If you mean that one, give --address {where}"
        )
    return show_address(_dialled(next(iter(records.values())).address))


def _is_running(root: Path) -> bool:
    try:
        with locked_for_reading(root):
            return False
    except WrongDirectory:
        return True


def _own_addresses(record: MachineRecord) -> list[Address]:
    """Return the addresses at which a machine may run. Pending ones come first: another store may have the old ones."""
    addresses = record.pending_address, record.pending_listen, record.address, record.listen
    return list(dict.fromkeys(_dialled(each) for each in addresses if each is not None))


def _running_peer(records: Iterable[MachineRecord], files: TLSFiles | None) -> str | None:
    for record in records:
        for peer in map(show_address, record.peers.values()):
            if record.cluster and cluster_at(peer, files) == record.cluster:  # the address may have been reused
                return peer
    return None


def cluster_at(where: str, files: TLSFiles | None) -> str:
    """Return the cluster id of the node at an address. It is empty if none responds, or if the node has none."""
    from madkv.status.query import ask_status

    status = ask_status(where, files or default_tls_files(where, None))
    return str(status.get("cluster", "")) if isinstance(status, dict) else ""


def _dialled(address: Address) -> Address:
    host, port = address
    return ("127.0.0.1" if host in WILDCARDS else host), port


def _accepts(address: Address) -> bool:
    try:
        socket.create_connection(address, CONNECT_SECONDS_MAX).close()
    except OSError, UnicodeError:
        return False
    return True
