"""Finds the address and certificate of a store from a local data directory, for commands that connect to it."""

import os
import re
import socket
from contextlib import suppress
from pathlib import Path

from madkv.client.certificates import DIRECTORY, FILES, PLACES, VARIABLES, default_tls_files
from madkv.errors import MadKVError, Rejected
from madkv.host.os_errors import explain
from madkv.host.small_files import read_text
from madkv.model.addresses import (
    ADDRESS_VARIABLE,
    DEFAULT_ADDRESS,
    WILDCARDS,
    Address,
    parse_address,
    parse_addresses,
    show_address,
)
from madkv.model.settings import about
from madkv.storage.directory import ADDRESSES_FILE, IDENTITY_FILE, read_identity
from madkv.storage.machine_record import MachineRecord, TLSMode, read_record
from madkv.tls import TLSFiles

CONNECT_SECONDS_MAX = 1.0


def locate(directory: Path | None, given: str | None) -> tuple[str, TLSFiles | None]:
    """Return the store's addresses and TLS files. The files are None without TLS, or if the environment specifies them.

    `directory` is the value of --dir, and `given` that of --address. If neither is set, the order is $MADKV_ADDRESS, a
    store at the default address, and stores in the documented directories. Raises MadKVError if the variable is
    malformed, if `directory` holds no readable store, or if another store has taken its address.
    """
    if directory is not None:
        record = _record_in(directory)
        files = _files_in(directory, record)
        given = given or _choose([record], files)
        return given, files or default_tls_files(given, None)
    if given is None and (variable := os.environ.get(ADDRESS_VARIABLE)):
        with about(f"${ADDRESS_VARIABLE}"):
            given = ",".join(map(show_address, parse_addresses(variable)))
    if given is None:
        records = []
        for place in PLACES:
            try:
                records.append(_record_in(Path(place)))
            except MadKVError:
                continue  # there is no store here, or it belongs to another user
        is_default = all(show_address(record.address) == DEFAULT_ADDRESS and not record.peers for record in records)
        given = DEFAULT_ADDRESS if is_default or _accepts(parse_address(DEFAULT_ADDRESS)) else _choose(records, None)
    return given, default_tls_files(given, None)


def _record_in(root: Path) -> MachineRecord:
    """Return a directory's addresses, TLS mode and cluster id. Release 846bc90 wrote no record, so infer them there."""
    record = read_record(root)
    if record is None:
        try:
            address = parse_address(read_text(root / ADDRESSES_FILE, errors="replace"))
        except (FileNotFoundError, NotADirectoryError, MadKVError):
            raise Rejected(f"there is no store in {root}: --dir is the data directory of `madkv start`") from None
        except OSError as error:
            raise Rejected(explain(error)) from None
        record = MachineRecord(address, TLSMode.MANAGED, peers=_cached_peers(root, address))
    elif not record.cluster:  # The machine has not served yet.
        return record
    # The record's cluster id is outdated after an --alone start that has not served yet, or that release 846bc90 ran.
    with suppress(OSError, MadKVError):
        for path in root.glob(f"m.*/{IDENTITY_FILE}"):
            cluster = read_identity(path.parent).cluster
            return MachineRecord(record.address, record.tls, cluster, peers=record.peers, listen=record.listen)
    return record


def _cached_peers(root: Path, own: Address) -> dict[int, Address]:
    """Return the other machines in the nodes' address caches. A server's cache wins, as it preserves host names."""
    peers = {}
    with suppress(OSError, MadKVError):
        for path in sorted(root.glob(f"[ms]*/{ADDRESSES_FILE}")):
            for number, address in re.findall(r"(?m)^m\.([0-9]) (.+)$", read_text(path, errors="replace")):
                peers[int(number)] = parse_address(address)
    return {number: address for number, address in peers.items() if address != own}


def _files_in(root: Path, record: MachineRecord) -> TLSFiles | None:
    if record.tls is TLSMode.OFF or not os.path.exists(root / DIRECTORY) or not os.environ.keys().isdisjoint(VARIABLES):
        return None
    files = TLSFiles(*(str(root.absolute() / DIRECTORY / name) for name in FILES))
    if not os.access(files.key, os.R_OK):
        raise Rejected(f"cannot read {files.key}: run this as the user of the store")
    return files


def _choose(records: list[MachineRecord], files: TLSFiles | None) -> str:
    """Return the address of the first running machine, falling back to a running peer and then to the first machine."""
    own = [(record, _dialled(at)) for record in records for at in (record.address, record.listen) if at is not None]
    taken = {}
    for record, address in own:
        if _accepts(address):
            found = _cluster_at(address, files) if record.cluster else ""
            if found is None:  # This may be another store, with a different CA.
                return _running_peer([record], files) or show_address(address)
            if found == record.cluster:
                return show_address(address)
            taken[address] = record.cluster
    if peer := _running_peer(records, files):
        return peer
    for address, cluster in taken.items():
        raise Rejected(f"cluster {cluster} is not running: {show_address(address)} now belongs to another store")
    return show_address(own[0][1])


def _running_peer(records: list[MachineRecord], files: TLSFiles | None) -> str | None:
    for record in records:
        for peer in record.peers.values():
            if _cluster_at(peer, files) == record.cluster:  # the address may have been reused
                return show_address(peer)
    return None


def _cluster_at(address: Address, files: TLSFiles | None) -> str | None:
    """Return the cluster id of the node at an address, or None if none responds."""
    from madkv.status.query import ask_status

    where = show_address(address)
    status = ask_status(where, files or default_tls_files(where, None))
    return str(status.get("cluster", "")) if isinstance(status, dict) else None


def _dialled(address: Address) -> Address:
    host, port = address
    return ("127.0.0.1" if host in WILDCARDS else host), port


def _accepts(address: Address) -> bool:
    try:
        socket.create_connection(address, CONNECT_SECONDS_MAX).close()
    except (OSError, UnicodeError):
        return False
    return True
