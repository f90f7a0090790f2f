"""Finds the TLS files of a client if neither its program nor MADKV_TLS_CA, MADKV_TLS_CERT and MADKV_TLS_KEY name them.

They are in the directory that MADKV_CERTIFICATES names. Without it, a program on a machine of the store, of the same
user, uses the certificate of the machine.
"""

from __future__ import annotations

import os

VARIABLES = ("MADKV_TLS_CA", "MADKV_TLS_CERT", "MADKV_TLS_KEY")  # the same as in madkv.tls
DIRECTORY_VARIABLE = "MADKV_CERTIFICATES"
PLACES = "madkv-data", "/var/lib/madkv/madkv-data"
"""The usual directory of `madkv start`, and the one under systemd. Those of other stores need the variable."""
DIRECTORY = "tls"
"""The directory of certificates in that of a store."""
FILES = "ca.pem", "client.pem", "client.key"
_LOOPBACK = "127.0.0.1", "localhost", "[::1]"
_EVERYWHERE = "0.0.0.0", "[::]"

TYPE_CHECKING = False
if TYPE_CHECKING:  # the line client loads this module when it starts
    from collections.abc import Iterable

    from madkv.addresses import Address
    from madkv.tls import TLSFiles


def default_tls_files(server: str | Address | None, managers: str | Iterable[str | Address] | None) -> TLSFiles | None:
    """Return the files for a client of this store; None if it has no TLS, or if environment variables name them."""
    if any(variable in os.environ for variable in VARIABLES):
        return None
    directory = os.environ.get(DIRECTORY_VARIABLE) or _directory_for(server, managers)
    if directory is None:
        return None
    from madkv.tls import TLSFiles

    return TLSFiles(*(os.path.join(os.path.abspath(directory), name) for name in FILES))


def _directory_for(server: str | Address | None, managers: str | Iterable[str | Address] | None) -> str | None:
    """Return the certificates of this machine, if one of the addresses is of its store."""
    for place in PLACES:
        directory = os.path.join(place, DIRECTORY)
        if os.access(os.path.join(directory, FILES[2]), os.R_OK):
            given = server if managers is None else managers
            each = given.split(",") if isinstance(given, str) else managers or (given,)
            if not _addresses_in(place).isdisjoint(map(_text_of, each)):
                return directory
    return None


def _text_of(address: object) -> str:
    if isinstance(address, tuple) and len(address) == 2:
        host, port = address
        return f"[{host}]:{port}" if ":" in str(host) else f"{host}:{port}"
    return str(address).strip()


def _addresses_in(place: str) -> set[str]:
    """Return the addresses of a store, as far as its directory here has them."""
    known: set[str] = set()
    for name in ("", *(entry for entry in os.listdir(place) if entry[:1] in "ms")):
        try:
            with open(os.path.join(place, name, "ADDRESSES")) as file:
                known.update(file.read().replace(",", " ").split())
        except OSError:
            continue
        if not name:
            host, _, port = next(iter(known)).rpartition(":")
            is_ip = ":" in host or host.replace(".", "").isdigit()
            if host in _EVERYWHERE or not is_ip:  # with a name, it listens on all addresses, too
                known |= {f"{each}:{port}" for each in _LOOPBACK}
    return known
