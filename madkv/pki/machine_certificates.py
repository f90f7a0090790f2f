"""The certificates that a `madkv start` machine issues for itself, in the `tls` subdirectory of its data directory.

    ca.pem, ca.key           the store's newest CA; see `madkv.pki.rotation` for the earlier ones
    client.pem, client.key   this machine's certificate, used by its nodes and by programs running as the same user
    invitations/             see `madkv.pki.invitations`

Every machine holds the CA key, so it can enrol new machines and renew its own certificate even if all other machines
are lost. This grants no additional privileges, since a machine already has all the data and a vote.

All of these certificates are valid from 1970, and the CA never expires, so an incorrect clock at issuance cannot
invalidate them later.
"""

import codecs
import datetime
import shutil
import socket
from collections.abc import Iterable, Sequence
from functools import cache
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from madkv.errors import InvalidArgument
from madkv.model.addresses import ascii_host
from madkv.model.rights import MACHINES_FILE
from madkv.model.roles import OPERATOR, SCHEME, name_of
from madkv.pki.authority import (
    CA,
    DEFAULT_CLIENT,
    EPOCH,
    FOREVER,
    Authority,
    AuthorityKey,
    CertificatesError,
    authority_certificate,
    files,
    private_pem,
    write,
)
from madkv.pki.invitations import fingerprint
from madkv.pki.rotation import hash_of, links_in, read_table, settle
from madkv.storage.directory.directory import make_directory, write_durably
from madkv.system.console import tell
from madkv.system.local_addresses import LOOPBACK, interface_addresses, resolve
from madkv.system.small_files import read_bytes, refuse_zeroed
from madkv.tls import TLSFiles

SECRET_CHARACTERS = range(32, 4097)
"""The permitted length of a shared secret.

A short one could be brute-forced, because anyone who can connect sees the CA public key that is derived from it.
"""
_AUTHORITY_FILES = f"{CA}.key", f"{CA}.pem"


class MachineCertificates:
    """A machine's certificate directory, which contains a CA. Call `certify` before using its files."""

    def __init__(self, directory: Path, hosts: Sequence[str] = (LOOPBACK,)) -> None:
        """Use the CA in `directory`. `hosts` are the names and IP addresses to certify, the advertised one first."""
        self.directory = directory
        self._hosts = hosts

    @property
    def files(self) -> TLSFiles:
        """Return the files for this machine's connections."""
        return files(self.directory.absolute(), DEFAULT_CLIENT)

    def certify(self, nodes: Iterable[str] = ()) -> None:
        """Issue a new certificate for this machine and its nodes, with the existing key."""
        settle(self.directory)
        authority, key, hosts = Authority(self.directory), own_key(self.directory), self._hosts
        ca, now = authority.certificate, datetime.datetime.now(datetime.UTC)
        # Version 0.1.0 took the CA's validity period from the local clock, which may have been wrong.
        if not ca.not_valid_before_utc <= now <= ca.not_valid_after_utc:
            ca = authority_certificate(authority.key, EPOCH, FOREVER, ca.subject)
            write_durably(self.directory / f"{CA}.pem", ca.public_bytes(Encoding.PEM).decode())
        uris = [f"{SCHEME}{OPERATOR}/{ascii_host(hosts[0])}", *map(name_of, nodes)]
        links = [link for known, link in links_in(read_table(self.directory)).items() if known != hash_of(ca)]
        # Java needs each certificate to be followed by its issuer. The current CA also comes last, because that is
        # where MadKV looks for it when it enrols.
        issuers = [ca, *reversed(links), ca] if links else [ca]
        chain = authority.certify(key.public_key(), uris, hosts, since=EPOCH), *issuers
        text = "".join(each.public_bytes(Encoding.PEM).decode() for each in chain)
        write_durably(self.directory / f"{DEFAULT_CLIENT}.pem", text)


def make_authority(directory: Path, secret: str | None = None) -> None:
    """Create a store's CA in a staging directory. Its key is random unless `secret` is given to derive it from."""
    for name in _AUTHORITY_FILES:  # left over from an interrupted attempt
        (directory / name).unlink(missing_ok=True)
    if secret is None:
        key: AuthorityKey = ec.generate_private_key(ec.SECP256R1())
        certificate = authority_certificate(key, EPOCH, FOREVER)
    else:
        certificate, key = derive_authority(secret)
    write(directory, CA, [certificate], key)


def read_shared_secret(path: Path) -> str:
    """Return the secret in a --secret-file. Raises InvalidArgument and OSError."""
    with path.open("rb") as file:
        data = file.read(SECRET_CHARACTERS.stop).strip()
    if data.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        # Removing it would change the CA of an existing store.
        tell(f"warning: {path} starts with a byte-order mark, which is part of the secret: every machine needs it")
    text = data.decode("latin-1")
    if len(text) not in SECRET_CHARACTERS:
        raise InvalidArgument(
            f"--secret-file: {path} must contain {SECRET_CHARACTERS.start} to {SECRET_CHARACTERS[-1]} random "
            "characters, such as the output of `openssl rand -hex 32`"
        )
    refuse_zeroed(path, data)
    return text


@cache
def derive_authority(secret: str) -> tuple[x509.Certificate, AuthorityKey]:
    """Derive a CA from a shared secret. The result is identical on every machine, as Ed25519 is deterministic."""
    seed = Scrypt(b"MadKV CA 1", length=32, n=2**14, r=8, p=1).derive(secret.encode())
    key = ed25519.Ed25519PrivateKey.from_private_bytes(seed)
    return authority_certificate(key, EPOCH, FOREVER, serial=1, path_length=0), key  # as in every version


def copy_authority(directory: Path, staging: Path) -> None:
    """Copy a CA and the machine's key into a staging directory. Raises CertificatesError if the CA is unusable."""
    settle(directory)
    authority = Authority(directory)
    for name in _AUTHORITY_FILES:
        (staging / name).unlink(missing_ok=True)
    write(staging, CA, [authority.certificate], authority.key)
    # If the CA was replaced while the machine was off, its peers accept only its listed key.
    for name in (f"{DEFAULT_CLIENT}.key", MACHINES_FILE):
        (staging / name).unlink(missing_ok=True)
        if (directory / name).exists():
            read_bytes(directory / name)  # refuses a huge file before it fills the disk
            shutil.copy(directory / name, staging)


def has_had(directory: Path, authority: bytes, shared_secret: str | None) -> bool:
    """Return whether the CA of an invitation, given by its fingerprint, or of a shared secret is one of the store's."""
    links = links_in(read_table(directory))
    if shared_secret is not None:
        # Compare keys, not fingerprints. A secret yields a self-signed certificate, while the table may have one that
        # the previous CA signed for the same key.
        return hash_of(derive_authority(shared_secret)[1]) in links
    return authority in map(fingerprint, links.values())


def staging_of(directory: Path) -> Path:
    """Return the path of the directory that `begin` creates."""
    return directory.with_name(f"{directory.name}.new")


def begin(directory: Path) -> Path:
    """Return an owner-only staging directory, which the caller fills and then renames to `directory`."""
    new = staging_of(directory)
    make_directory(new, 0o700)
    return new


def own_key(directory: Path) -> ec.EllipticCurvePrivateKey:
    """Return the key of this machine or program, generating it on first use. Raises CertificatesError."""
    path = directory / f"{DEFAULT_CLIENT}.key"
    if not path.exists():
        write_durably(path, private_pem(ec.generate_private_key(ec.SECP256R1())).decode())
        path.chmod(0o600)
    try:
        key = load_pem_private_key(read_bytes(path), None)
    except (ValueError, TypeError) as error:
        raise CertificatesError(f"{path} cannot be read: {error}") from None
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return key


def hosts_of(host: str, bind: str, names: Iterable[str] = ()) -> list[str]:
    """Return the names and IP addresses at which a machine is reachable. This may block for seconds.

    `host` is the advertised host, `bind` is the listen address (empty for all interfaces), and `names` are additional
    names from the operator.
    """
    own = socket.gethostname()
    # The kernel allows arbitrary bytes in a host name.
    is_valid = own.isascii() and all(0 < len(label) < 64 for label in own.split("."))
    local = [bind] if bind else [LOOPBACK, *interface_addresses(), *([own] if is_valid else [])]
    return list(dict.fromkeys([host, *names, *resolve(host), *local]))
