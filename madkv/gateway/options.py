"""Validates the options of `madkv gateway`, and reads the files that they name."""

import argparse
import os
from collections.abc import Sequence
from ipaddress import ip_address
from itertools import permutations
from json import detect_encoding
from pathlib import Path

import attrs

from madkv.client.certificates import default_tls_files
from madkv.errors import InvalidArgument, shown
from madkv.gateway.limits import TIMEOUT_SECONDS_MAX, TIMEOUT_SECONDS_MIN
from madkv.gateway.resp import UNAUTHENTICATED_WORD_BYTES_MAX
from madkv.limits import KEY_BYTES_MAX
from madkv.model.addresses import Address, parse_address, show_address
from madkv.model.settings import about
from madkv.monitor.option import LOOPBACK, parse_http
from madkv.runtime.late_network import why_unavailable
from madkv.system.local_addresses import resolve
from madkv.system.small_files import refuse_zeroed
from madkv.tls import tls_files


@attrs.frozen
class Options:
    """What a gateway serves, and where."""

    prefixes: tuple[bytes, ...]
    listen: Address | Path
    """An IP address and a port, or the path of a Unix socket."""
    password: bytes | None = attrs.field(repr=False)
    certificate_and_key: tuple[Path, Path] | None
    http: Address | None
    timeout_seconds: float


def options_of(given: argparse.Namespace) -> Options:
    """Return the validated options. Raises InvalidArgument and OSError."""
    with about("--prefix"):
        prefixes = _prefixes(given.prefix)
    with about("--listen"):
        listen = _endpoint(given.listen)
        if not isinstance(listen, Path):
            listen = _resolved(listen)
    with about("--http"):
        http = None if given.http is None else _resolved(parse_http(given.http))
    with about("--password-file"):
        password = None if given.password_file is None else _password(given.password_file)
    if not TIMEOUT_SECONDS_MIN <= given.timeout <= TIMEOUT_SECONDS_MAX:
        raise InvalidArgument(
            f"--timeout must be {TIMEOUT_SECONDS_MIN} to {TIMEOUT_SECONDS_MAX:,} seconds, not {given.timeout:g}"
        )
    if (given.listen_cert is None) != (given.listen_key is None):
        raise InvalidArgument("give both --listen-cert and --listen-key, or neither")
    if given.insecure and given.listen_cert is not None:
        raise InvalidArgument("--insecure turns TLS off: omit it, or --listen-cert and --listen-key")
    if not isinstance(listen, Path) and not ip_address(listen[0]).is_loopback:
        if password is None:
            raise InvalidArgument(f"other machines can reach {given.listen}, so it needs --password-file")
        if given.listen_cert is None and not given.insecure:
            raise InvalidArgument(
                f"other machines can reach {given.listen}, so it needs --listen-cert and --listen-key, or --insecure "
                "to send the password and all data in the clear"
            )
    has_certificate = tls_files(None, None, None, os.environ) or default_tls_files(given.server, given.managers)
    if has_certificate and password is None and not isinstance(listen, Path):
        raise InvalidArgument(
            f"every user of this machine can reach {show_address(listen)}, and would get the rights of the gateway's "
            "certificate: give --password-file, or the path of a Unix socket as --listen"
        )
    files = None if given.listen_cert is None else (given.listen_cert, given.listen_key)
    return Options(prefixes, listen, password, files, http, given.timeout)


def why_wait(given: argparse.Namespace) -> str:
    """Return what the gateway still lacks of its network; empty if the start should go ahead."""
    try:
        endpoints = [_endpoint(given.listen), None if given.http is None else parse_http(given.http)]
    except InvalidArgument:  # The start reports it.
        return ""
    try:
        hosts = [_resolved(each)[0] for each in endpoints if isinstance(each, tuple)]
    except InvalidArgument as unresolved:
        return str(unresolved)
    return next(filter(None, map(why_unavailable, hosts)), "")


def _prefixes(texts: list[str]) -> tuple[bytes, ...]:
    prefixes = tuple(map(os.fsencode, texts))
    for prefix in prefixes:
        if not prefix:
            raise InvalidArgument("it must not be empty, because FLUSHDB would then delete all keys of the store")
        if len(prefix) >= KEY_BYTES_MAX:
            raise InvalidArgument(f"{len(prefix):,} bytes leave no room in a key, which has at most {KEY_BYTES_MAX}")
    check_disjoint(prefixes)
    return prefixes


def check_disjoint(prefixes: Sequence[bytes]) -> None:
    """Raise InvalidArgument if two databases with these prefixes could have a key in common."""
    for inner, outer in permutations(prefixes, 2):
        if inner.startswith(outer):
            raise InvalidArgument(f"{shown(outer)} contains {shown(inner)}, but databases must not share keys")


def _endpoint(text: str) -> Address | Path:
    if "://" not in text and ("/" in text or text.endswith((".sock", ".socket"))):
        return Path(text)
    return parse_address(f"{LOOPBACK}:{text}" if text.isdigit() else text, port_min=0)


def _resolved(address: Address) -> Address:
    """Replace a host name by an IP address, preferring IPv4."""
    if not (found := resolve(address[0])):
        raise InvalidArgument(f"cannot resolve {address[0]}")
    return min(found, key=lambda ip: ":" in ip), address[1]


def _password(path: Path) -> bytes:
    """Return the file's only line, in UTF-8 and without surrounding white space. Other bytes stay as they are."""
    with path.open("rb") as file:
        data = file.read(UNAUTHENTICATED_WORD_BYTES_MAX + 1)
    if len(data) > UNAUTHENTICATED_WORD_BYTES_MAX:
        raise InvalidArgument(f"{path} has more than {UNAUTHENTICATED_WORD_BYTES_MAX:,} bytes")
    refuse_zeroed(path, data)
    try:
        text = data.decode(detect_encoding(data), "surrogateescape")
    except UnicodeDecodeError as error:
        raise InvalidArgument(f"{path} is not valid {error.encoding.upper()}: save the password as UTF-8") from None
    lines = text.encode(errors="surrogateescape").strip().splitlines()
    if len(lines) != 1:
        raise InvalidArgument(f"{path} must have one line, the password; it has {len(lines)}")
    return lines[0]
