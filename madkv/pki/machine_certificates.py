"""The certificates of a machine of `madkv start`, which makes them itself. They are in the directory `tls` of its data.

    ca.pem, ca.key           the CA of the store, which is the same on every machine
    client.pem, client.key   the certificate of this machine, for its nodes and for the programs of its user
    invitations/             see `madkv.pki.invitations`

Each machine has the key of the CA, so the loss of any other machine does not matter, and a machine can let others in
and renew its certificate while it is alone. A machine has all data anyway, and a vote on what is written.
"""

import socket
from collections.abc import Iterable
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from madkv.addresses import WILDCARDS
from madkv.pki.authority import CA, USUAL_CLIENT, Authority, CertificatesError, files, private_pem
from madkv.storage.directory import write_durably
from madkv.tls import OPERATOR, SCHEME, TLSFiles, name_of

CA_DAYS = 36_500
"""Nothing renews the CA of a store."""
LOOPBACK = "127.0.0.1"


class MachineCertificates:
    """The directory. Its files can be used after `certify`."""

    def __init__(self, directory: Path, host: str = LOOPBACK, bind: str = "") -> None:
        """The machine was started with this `host`, and listens on the address `bind`, or on all if that is empty.

        This looks up the addresses of the host, which can take seconds.
        """
        self.directory = directory
        self._hosts = _hosts_of(host, bind)

    @property
    def files(self) -> TLSFiles:
        """Return the files for this machine's connections."""
        return files(self.directory.absolute(), USUAL_CLIENT)

    def make(self) -> None:
        """Make the CA of a new store."""
        new = begin(self.directory)
        for name in (f"{CA}.key", f"{CA}.pem"):  # left from an attempt that was interrupted
            (new / name).unlink(missing_ok=True)
        Authority.make(new, CA_DAYS)
        own_key(new)
        new.rename(self.directory)

    def certify(self, nodes: Iterable[str] = ()) -> None:
        """Sign a new certificate for this machine and its nodes. Its key stays the same."""
        authority, key, hosts = Authority(self.directory), own_key(self.directory), self._hosts
        uris = [f"{SCHEME}{OPERATOR}/{hosts[0]}", *map(name_of, nodes)]
        chain = authority.certify(key.public_key(), uris, hosts), authority.certificate
        text = "".join(each.public_bytes(Encoding.PEM).decode() for each in chain)
        write_durably(self.directory / f"{USUAL_CLIENT}.pem", text)


def begin(directory: Path) -> Path:
    """Return the directory to fill, which then gets the name of this one. Only its owner can read it."""
    new = directory.with_name(f"{directory.name}.new")
    new.mkdir(mode=0o700, parents=True, exist_ok=True)
    return new


def own_key(directory: Path) -> ec.EllipticCurvePrivateKey:
    """Return the key of this machine or program. It is made when it is first needed. Raises CertificatesError."""
    path = directory / f"{USUAL_CLIENT}.key"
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
    """Return the names and IP addresses by which others reach a machine that was started with this host."""
    name = socket.gethostname() if host in WILDCARDS else host
    try:
        found = sorted({str(each[4][0]) for each in socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)})
    except OSError:
        found = []
    return list(dict.fromkeys([name, *found, *([] if bind else [LOOPBACK])]))
