"""The certificates that a `madkv start` machine issues for itself, in the `tls` subdirectory of its data directory.

    ca.pem, ca.key           the store's CA, identical on every machine
    client.pem, client.key   this machine's certificate, for its nodes and for its user's programs
    invitations/             see `madkv.pki.invitations`

Every machine holds the CA key. It can therefore enrol others and renew its own certificate even if all other machines
are lost. This grants no additional power, since a machine already has all the data and a vote.
"""

import socket
from collections.abc import Iterable
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from madkv.addresses import WILDCARDS
from madkv.pki.authority import CA, DEFAULT_CLIENT, Authority, CertificatesError, files, private_pem
from madkv.storage.directory import write_durably
from madkv.tls import OPERATOR, SCHEME, TLSFiles, name_of

CA_DAYS = 36_500
"""A store's CA is never renewed."""
LOOPBACK = "127.0.0.1"


class MachineCertificates:
    """A machine's certificate directory. Its files are usable after `certify`."""

    def __init__(self, directory: Path, host: str = LOOPBACK, bind: str = "") -> None:
        """`host` is the machine's advertised host, and `bind` its listen address (empty for all interfaces).

        This resolves the host name, which can take seconds.
        """
        self.directory = directory
        self._hosts = _hosts_of(host, bind)

    @property
    def files(self) -> TLSFiles:
        """Return the files for this machine's connections."""
        return files(self.directory.absolute(), DEFAULT_CLIENT)

    def make(self) -> None:
        """Create the CA of a new store."""
        new = begin(self.directory)
        for name in (f"{CA}.key", f"{CA}.pem"):  # left over from an interrupted attempt
            (new / name).unlink(missing_ok=True)
        Authority.make(new, CA_DAYS)
        own_key(new)
        new.rename(self.directory)

    def certify(self, nodes: Iterable[str] = ()) -> None:
        """Issue a new certificate for this machine and its nodes, with the existing key."""
        authority, key, hosts = Authority(self.directory), own_key(self.directory), self._hosts
        uris = [f"{SCHEME}{OPERATOR}/{hosts[0]}", *map(name_of, nodes)]
        chain = authority.certify(key.public_key(), uris, hosts), authority.certificate
        text = "".join(each.public_bytes(Encoding.PEM).decode() for each in chain)
        write_durably(self.directory / f"{DEFAULT_CLIENT}.pem", text)


def begin(directory: Path) -> Path:
    """Return an owner-only staging directory, which the caller fills and then renames to `directory`."""
    new = directory.with_name(f"{directory.name}.new")
    new.mkdir(mode=0o700, parents=True, exist_ok=True)
    return new


def own_key(directory: Path) -> ec.EllipticCurvePrivateKey:
    """Return the key of this machine or program, generating it on first use. Raises CertificatesError."""
    path = directory / f"{DEFAULT_CLIENT}.key"
    if not path.exists():
        write_durably(path, private_pem(ec.generate_private_key(ec.SECP256R1())).decode())
        path.chmod(0o600)
    try:
        key = load_pem_private_key(path.read_bytes(), None)
    except (ValueError, TypeError) as error:
        raise CertificatesError(f"{path} cannot be read: {error}") from None
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key


def _hosts_of(host: str, bind: str) -> list[str]:
    """Return the names and IP addresses under which a machine with this host is reachable."""
    name = socket.gethostname() if host in WILDCARDS else host
    try:
        found = sorted({str(each[4][0]) for each in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)})
    except OSError:
        found = []
    return list(dict.fromkeys([name, *found, *([] if bind else [LOOPBACK])]))
