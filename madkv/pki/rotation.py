"""The files with which a `madkv start` machine follows changes of its store's CA.

Each CA signs the certificate of the next, under the same name. A machine presents all of these *links*, and a
program that trusts any earlier CA can follow them.

    machines.json    the rights table without its programs: machines' keys, and the certificates of all CAs
    next-HASH.key    the key of a CA that this machine has created or fetched, but does not use yet

Only the managers' log decides which CA is the newest. The machine first writes `machines.json`, and then replaces
`ca.key` and `ca.pem`. `settle` completes these steps, also after a crash. Because of that order, a machine that uses a
CA's key also knows which machines were removed before that CA was created.
"""

import time
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_private_key

from madkv.errors import Rejected
from madkv.model.rights import MACHINES_FILE, OPEN, Table, key_hash
from madkv.pki import invitations, unlisted_keys
from madkv.pki.authority import (
    CA,
    EPOCH,
    FOREVER,
    Authority,
    AuthorityKey,
    CertificatesError,
    authority_certificate,
    private_pem,
)
from madkv.storage.directory.directory import write_durably
from madkv.system.small_files import read_bytes, read_text
from madkv.tls import DAY_SECONDS

SECRET_NEEDED = "this store derives its CA from a secret: run `madkv new-ca --secret-file FILE` with a new one"


def hash_of(holder: x509.Certificate | AuthorityKey) -> bytes:
    """Return the `key_hash` of a certificate or a private key."""
    return key_hash(holder.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))


def links_in(table: Table) -> dict[bytes, x509.Certificate]:
    """Return the certificates of all CAs by their keys' hashes, oldest first. Raises CertificatesError."""
    try:
        return {hash_of(each): each for each in map(x509.load_der_x509_certificate, table.certificates)}
    except ValueError as error:
        raise CertificatesError(f"the rights table has an unreadable certificate: {error}") from None


def read_key(pem: bytes) -> AuthorityKey:
    """Parse the key of a CA. Raises CertificatesError."""
    try:
        key = load_pem_private_key(pem, None)
    except ValueError, TypeError:
        key = None
    if not isinstance(key, AuthorityKey):
        raise CertificatesError("the key of the CA cannot be read")
    return key


def read_table(directory: Path) -> Table:
    """Return a machine's copy of the table. Raises CertificatesError and OSError."""
    try:
        return Table.decode(read_bytes(directory / MACHINES_FILE))
    except FileNotFoundError:
        return OPEN
    except ValueError as error:
        raise CertificatesError(f"{directory / MACHINES_FILE} cannot be read: {error}") from None


def adopt(directory: Path, table: Table) -> bool:
    """Save the managers' table if it is newer. Return whether the machines or the CAs have changed."""
    saved = read_table(directory)
    if table.version <= saved.version:  # A restarted manager replays its log.
        return False
    copy = Table(machines=table.machines, removed=table.removed)
    # If `tls` was deleted on all machines, they have a new, unrelated CA, while the table still lists the former ones.
    # So copy the table's CAs only if this machine's CA is among them.
    if hash_of(Authority(directory).key) in links_in(table):
        copy = attrs.evolve(copy, authority=table.authority, certificates=table.certificates)
    if copy == attrs.evolve(saved, version=0):
        return False
    write_durably(directory / MACHINES_FILE, attrs.evolve(copy, version=table.version).encode().decode())
    return True


def forget_store(directory: Path) -> None:
    """Keep only the CAs in a `tls` directory that may have been copied from another store."""
    for path in unlisted_keys.paths(directory):
        path.unlink()
    if (saved := read_table(directory)) != OPEN:
        kept = Table(authority=saved.authority, certificates=saved.certificates)
        write_durably(directory / MACHINES_FILE, kept.encode().decode())


def make_link(directory: Path, key: AuthorityKey | None = None) -> x509.Certificate:
    """Create a successor of this machine's CA, with a random key by default. Raises MadKVError and OSError.

    It has no effect until the managers commit it.
    """
    current = Authority(directory)
    # An Ed25519 key means that the CA is derived from --secret-file. Its successor must be derived from a secret too: a
    # machine that loses its disk could not recreate a random key.
    if key is None and isinstance(current.key, ed25519.Ed25519PrivateKey):
        raise Rejected(SECRET_NEEDED)
    key = key or ec.generate_private_key(ec.SECP256R1())
    keep_key(directory, key)
    return authority_certificate(key, EPOCH, FOREVER, current.certificate.subject, signer=current)


def keep_key(directory: Path, key: AuthorityKey) -> None:
    """Save a key for `settle`."""
    write_durably(_next(directory, hash_of(key)), private_pem(key).decode())


def settle(directory: Path) -> None:
    """Switch to the newest CA if its key is here. Raises CertificatesError and OSError."""
    table, key_file, certificate_file = read_table(directory), directory / f"{CA}.key", directory / f"{CA}.pem"
    if (path := _next(directory, table.authority)).exists():
        _void_invitations_of_machines(directory)
        write_durably(key_file, read_text(path))
        key_file.chmod(0o600)
        path.unlink()
    for unused in directory.glob("next-*.key"):  # its command was interrupted or refused
        if unused.stat().st_mtime < time.time() - DAY_SECONDS:
            unused.unlink()
    link = links_in(table).get(hash_of(read_key(read_bytes(key_file)))) if table.certificates else None
    if link is not None and read_bytes(certificate_file) != (pem := link.public_bytes(Encoding.PEM)):
        write_durably(certificate_file, pem.decode())


def _void_invitations_of_machines(directory: Path) -> None:
    """Delete machines' invitations: with the old CA, a removed machine could intercept one and get the new key."""
    invitations.void(directory, [""])


def _next(directory: Path, authority: bytes) -> Path:
    return directory / f"next-{authority.hex()}.key"
