"""Invitations: single-use tokens from `madkv invite` that allow a machine or program to enrol within an hour.

An invitation is redeemed at the machine that created it, where it is stored as a file in `tls/invitations`, named after
the hash of its password. It therefore survives a crash, and no other machine knows of it. Because the response may be
lost, redeeming is idempotent: the file records the hash of the redeemer's public key. If the new machine's start is
then refused, that machine releases the invitation for reuse.

An empty file beside it marks an invitation whose program still needs its row, because the managers were unavailable.
It is not a JSON field, because 0.12.0 rejects unknown fields, and a rollback is possible.
"""

import json
import re
import secrets
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Collection
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from madkv.errors import InvalidArgument, Rejected
from madkv.pki import unlisted_keys
from madkv.pki.authority import CA
from madkv.storage.directory.directory import make_directory, sync_directory, write_durably
from madkv.system.small_files import read_bytes, read_text

SECONDS_MAX = 3600
"""How long an invitation is valid."""
KEPT_SECONDS = 7 * 86_400
"""How long an invitation's file is retained, so that a rejection can give the precise reason."""
INVITATIONS = "invitations"
ALREADY_USED = "this invitation has already been used"
_ROW_PENDING = ".row"
_PASSWORD_BYTES = 16
_SECRET = re.compile(r"1([\w-]{64})", re.ASCII)
"""A version digit, then the password and the CA fingerprint in base64."""
_NEW = "run `madkv invite` for a new one"


@attrs.frozen
class Secret:
    """The value of --secret in the command that `madkv invite` prints."""

    password: bytes
    authority: bytes
    """The fingerprint of the CA."""

    def __str__(self) -> str:
        """Format the secret; the inverse of `read`."""
        return "1" + urlsafe_b64encode(self.password + self.authority).decode()

    @classmethod
    def read(cls, text: str) -> "Secret":
        """Parse a secret. Raises InvalidArgument."""
        match = _SECRET.fullmatch(text)
        if match is None:
            raise InvalidArgument("--secret is incomplete: copy the whole line that `madkv invite` printed")
        both = urlsafe_b64decode(match[1])
        return cls(both[:_PASSWORD_BYTES], both[_PASSWORD_BYTES:])


@attrs.frozen
class Invitation:
    """The contents of an invitation's file."""

    ends: float
    """The expiry, in Unix time."""
    program: str
    """The name of the invited program; empty for a machine."""
    key: str = ""
    """The hash of the redeemer's public key; empty while the invitation is unused."""
    revocations: int | None = None
    """How often the program had been revoked when it was invited; None if it had no row.

    A later revocation voids the invitation.
    """

    @classmethod
    def read(cls, path: Path) -> "Invitation":
        """Read a file. Raises FileNotFoundError, and Rejected if it is damaged."""
        try:
            return cls(**json.loads(read_bytes(path)))
        except FileNotFoundError:
            raise
        except OSError, ValueError, TypeError, RecursionError:
            raise Rejected(f"the record of this invitation cannot be read: {_NEW}") from None

    def write(self, path: Path) -> None:
        """Write the file durably."""
        write_durably(path, json.dumps(attrs.asdict(self)) + "\n")


def fingerprint(authority: x509.Certificate) -> bytes:
    """Return the fingerprint of a CA."""
    return authority.fingerprint(SHA256())


def invite(
    certificates: Path, program: str = "", revocations: int | None = None, *, is_row_pending: bool = False
) -> Secret:
    """Create an invitation for a program, or for a machine if `program` is empty.

    `certificates` is the machine's `tls` directory.
    """
    try:
        authority = x509.load_pem_x509_certificate(read_bytes(certificates / f"{CA}.pem"))
    except ValueError:
        raise Rejected(f"{certificates / CA}.pem is not a certificate in PEM format") from None
    directory, now = certificates / INVITATIONS, time.time()
    make_directory(directory)
    for old in directory.iterdir():
        if old.stat().st_mtime < now - KEPT_SECONDS:
            old.unlink(missing_ok=True)
    secret = Secret(secrets.token_bytes(_PASSWORD_BYTES), fingerprint(authority))
    if is_row_pending:
        write_durably(_path(certificates, secret.password).with_suffix(_ROW_PENDING), "")
    Invitation(now + SECONDS_MAX, program, revocations=revocations).write(_path(certificates, secret.password))
    return secret


def use(certificates: Path, password: bytes, key: bytes, *, is_machine: bool) -> Invitation:
    """Redeem the invitation with this password for this public key, and return it. Raises Rejected."""
    path = _path(certificates, password)
    try:
        invitation = Invitation.read(path)
    except FileNotFoundError:
        raise Rejected(f"this machine did not issue this invitation, or it is void: {_NEW}") from None
    key_hash = sha256(key).hexdigest()
    if invitation.key not in ("", key_hash):
        raise Rejected(f"{ALREADY_USED}: {_NEW}")
    if invitation.ends < time.time():
        raise Rejected(f"this invitation has expired: {_NEW}")
    if is_machine is bool(invitation.program):
        raise Rejected(f"this invitation is for {'a program' if is_machine else 'a machine'}: use the printed command")
    if not invitation.key:
        attrs.evolve(invitation, key=key_hash).write(path)
    return invitation


def has_pending_row(certificates: Path, password: bytes) -> bool:
    """Return whether the invitation with this password was created with `is_row_pending`."""
    return _path(certificates, password).with_suffix(_ROW_PENDING).exists()


def restore(certificates: Path, password: bytes, key: bytes) -> None:
    """Mark a machine's invitation as unused again. Only the key that redeemed it may do so. Raises Rejected."""
    invitation = use(certificates, password, key, is_machine=True)
    attrs.evolve(invitation, key="").write(_path(certificates, password))


def void(certificates: Path, programs: Collection[str]) -> None:
    """Durably delete the invitations and unlisted keys of these programs; "" stands for machines. Raises OSError."""
    for path in (*(certificates / INVITATIONS).glob("*"), *unlisted_keys.paths(certificates)):
        if path.suffix in ("", ".json"):
            with suppress(FileNotFoundError, ValueError, RecursionError):  # Nobody can redeem a file that is not JSON.
                if json.loads(read_text(path))["program"] in programs:
                    path.unlink()
                    sync_directory(path.parent)


def _path(certificates: Path, password: bytes) -> Path:
    return certificates / INVITATIONS / sha256(password).hexdigest()
