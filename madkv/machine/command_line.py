"""Converts the options of `madkv start` into a `Request`, reading secrets and resolving the machine's addresses."""

import os
import socket
from hashlib import sha256
from pathlib import Path

import attrs
from twisted.internet.abstract import isIPAddress, isIPv6Address

from madkv.errors import InvalidArgument, MadKVError, Rejected
from madkv.limits import PARTITIONS_MAX, REPLICAS_MAX
from madkv.machine.data_directory import DEFAULT_ADDRESS
from madkv.machine.decision import Request, Secret
from madkv.machine.options import StartOptions
from madkv.model.addresses import WILDCARDS, Address, is_loopback, parse_store_addresses, show_address
from madkv.model.settings import Settings, about
from madkv.model.zones import check_zone
from madkv.monitor.option import parse_http
from madkv.runtime.late_network import why_unavailable
from madkv.storage.directory.machine_record import MachineRecord, read_record
from madkv.system.local_addresses import advertised, is_local, resolve


def request_of(options: StartOptions, record: MachineRecord | None) -> Request:
    """Build the request. The addresses and names default to the recorded ones. Raises MadKVError and OSError."""
    files = options.tls
    peers = _peers(options)
    for is_wrong, why in (
        (peers and (options.new or options.join), "--peers replaces --new and --join: omit them"),
        (len(peers) > REPLICAS_MAX, f"--peers: a store has at most {REPLICAS_MAX} machines"),
        (options.secret_file and (files or options.secret), "--secret-file replaces --secret and --tls-ca: omit them"),
        (options.like is not None and options.splits is not None, "--like replaces --splits: omit one"),
        (options.like is not None and (options.partitions or 0) < 2, "--like requires --partitions, of 2 or more"),
        (options.allow_partial_transactions and not options.alone, "--allow-partial-transactions requires --alone"),
    ):
        if is_wrong:
            raise InvalidArgument(why)
    address, listen, names = _addresses(options, record)
    partitions, splits = _partitioning(options)
    with about("--http"):
        http = None if options.http is None else parse_http(options.http)
    with about("--zone"):
        zone = None if options.zone is None else check_zone(options.zone)
    request = Request(
        address,
        advertised(address),
        _bind(address[0], listen, may_be_unpublished=bool(peers)),
        listen,
        names,
        new=options.new,
        join=() if options.join is None else tuple(parse_store_addresses(options.join)),
        peers=peers,
        alone=options.alone,
        allow_partial=options.allow_partial_transactions,
        insecure=options.insecure,
        secure=options.secure,
        files=files,
        invitation=_invitation(options.secret) if options.secret and not (files or options.insecure) else None,
        shared_secret=None if options.secret_file is None else _shared_secret(options.secret_file),
        http=http,
        partitions=partitions,
        splits=splits,
        like=options.like,
        zone=zone,
        prepare=options.prepare,
        log_format=options.log_format,
        log_level=options.log_level,
        log_file=options.log_file,
    )
    if not options.program:
        return request
    from madkv.pki.declarations import read_declarations  # It needs `cryptography`.

    return attrs.evolve(request, programs=read_declarations(options.program, options.secret_file))


def why_wait(options: StartOptions) -> str:
    """Return what a restarting machine still lacks of its network; empty if the start should go ahead.

    A new address may be mistyped, so only the recorded one is worth waiting for.
    """
    try:
        record = read_record(options.dir)
        if record is None or options.prepare or options.alone:
            return ""
        address, listen, _ = _addresses(options, record)
        http_host = "" if options.http is None else parse_http(options.http)[0]
    except MadKVError, OSError:  # The start reports it.
        return ""
    if (address, listen) != (record.address, record.listen):
        return ""
    has_remote_peers = any(not is_loopback(host) for host, _ in record.peers.values())
    if address[0] in WILDCARDS and has_remote_peers and is_loopback(advertised(address)[0]):
        return "this machine has only a loopback address, at which the other machines cannot reach it"
    host, _ = listen or address
    if options.peers and listen is None and not (isIPAddress(host) or isIPv6Address(host)):
        host = ""  # See `_bind`: a pod's name may be published only once it runs.
    return why_unavailable(host) or why_unavailable(http_host)


def _peers(options: StartOptions) -> tuple[Address, ...]:
    return () if options.peers is None else tuple(sorted(parse_store_addresses(options.peers)))


def _addresses(options: StartOptions, record: MachineRecord | None) -> tuple[Address, Address | None, tuple[str, ...]]:
    """Return the machine's address, its --listen and its --tls-name."""
    peers = _peers(options)
    address, listen, names = options.address, options.listen, tuple(options.tls_name)
    if peers and (address is None or address[0] in WILDCARDS):
        address, listen = _own_among(peers, record), listen or address
    if options.address is None and record is not None and address in (None, record.address):
        address, listen, names = record.address, listen or record.listen, names or record.names
    return address or DEFAULT_ADDRESS, listen, names


def _partitioning(options: StartOptions) -> tuple[int | None, tuple[bytes, ...]]:
    """Return the number of partitions, which --splits implies, and the split keys. Raises InvalidArgument."""
    splits = () if options.splits is None else tuple(os.fsencode(options.splits).split(b","))
    partitions = len(splits) + 1 if splits and options.partitions is None else options.partitions
    if partitions is not None:
        if not 1 <= partitions <= PARTITIONS_MAX:
            raise InvalidArgument(f"--partitions: a store has 1 to {PARTITIONS_MAX} partitions, not {partitions}")
        with about("--splits"):
            Settings.of_machine(DEFAULT_ADDRESS, partitions, splits)
    return partitions, splits


def _own_among(peers: tuple[Address, ...], record: MachineRecord | None) -> Address:
    """Find this machine's entry in --peers by host name or, failing that, by IP address. Fall back to the record."""
    name = socket.gethostname().partition(".")[0].lower()
    found = [peer for peer in peers if peer[0].partition(".")[0].lower() == name]
    found = found or [peer for peer in peers if any(map(is_local, resolve(peer[0])))]
    if len(found) == 1:
        return found[0]
    if record is not None:
        return record.address
    which = f"several entries ({', '.join(map(show_address, found))}) match" if found else "no entry matches"
    raise Rejected(f"--peers: {which} this machine ({name}): pass its address explicitly")


def _bind(host: str, listen: Address | None, *, may_be_unpublished: bool) -> str:
    """Return the IP address to listen on, or an empty string for all interfaces.

    Given a host name, the machine binds to all interfaces, because its own name often resolves to loopback. Raises
    Rejected if the address belongs to another machine. `may_be_unpublished` skips that check for host names, since a
    restarted pod's DNS record may be missing or stale for a while.
    """
    if listen is not None:
        host, may_be_unpublished = listen[0], False
    if host in WILDCARDS:
        return ""
    is_ip = isIPAddress(host) or isIPv6Address(host)
    if may_be_unpublished and not is_ip and not is_loopback(host):
        return ""
    found = [ip for ip in resolve(host) if is_loopback(ip) or not is_loopback(host)]  # whatever localhost resolves to
    advice = ": check it, and that the network is up"
    if listen is None:
        advice += ". If it is only valid from outside, as behind NAT, add --listen"
    if not found:
        raise Rejected(f"cannot resolve {host}{advice}")
    if not (local := list(filter(is_local, found))):
        raise Rejected(f"{host} is not an address of this machine{advice}")
    return host if is_ip else local[0] if listen or is_loopback(host) else ""


def _invitation(text: str) -> Secret:
    from madkv.pki import invitations  # `cryptography` is imported only if the store issues its own certificates

    return Secret(text, sha256(text.encode()).hexdigest(), invitations.Secret.read(text).authority)


def _shared_secret(path: Path) -> Secret:
    from madkv.pki.invitations import fingerprint
    from madkv.pki.machine_certificates import derive_authority, read_shared_secret

    text = read_shared_secret(path)
    return Secret(text, "", fingerprint(derive_authority(text)[0]))
