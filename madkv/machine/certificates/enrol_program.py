"""`madkv certificates --join`: fetches a program's certificate, by an invitation or by the secret of a declaration.

The directory may exist already, as a mount point does, and its parent may be read-only. So the files are prepared in a
subdirectory, and then moved into place one by one.
"""

import argparse
import os
import shutil
import tempfile
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding

from madkv.client.certificates import FILES
from madkv.client.core.retry import is_shed
from madkv.errors import Busy, Denied, InvalidArgument, MadKVError, ProtocolError, Rejected, TLSError
from madkv.machine.certificates.enrol import redeem, write_self_signed
from madkv.machine.certificates.enrol_service import NOT_ENROLLED
from madkv.model.addresses import Address, parse_store_addresses, show_address
from madkv.model.backoff import Backoff
from madkv.pki.authority import DEFAULT_CLIENT, describe_program_certificate, files, has_signed, private_pem
from madkv.pki.declarations import MACHINE, PROGRAM, ProgramSecret, read_secret
from madkv.pki.identity import identity_in
from madkv.pki.invitations import ALREADY_USED, Secret
from madkv.pki.machine_certificates import begin, own_key
from madkv.rpc.unverified import UnverifiedConnection
from madkv.storage.directory.directory import make_directory, sync_directory, write_durably
from madkv.storage.directory.mount_points import names_in
from madkv.system.console import fail, say, tell
from madkv.system.small_files import read_bytes
from madkv.wire import codec

WAIT_SECONDS_MAX = 300.0
"""How long a declared program waits for its store."""
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.1, 2.0
"""The first and the longest pause between two rounds of attempts."""
_AUTHORITY, _CERTIFICATE, _KEY = FILES
_STAGING = ".enrolment"


def run(options: argparse.Namespace) -> int:
    """Run `madkv certificates --join`, and return the exit status."""
    directory = options.dir
    is_new = not os.path.lexists(directory)
    try:
        if bool(options.secret) == bool(options.secret_file):
            raise InvalidArgument(
                "--join requires --secret: copy the whole line that `madkv invite` printed. For a program that "
                "`madkv start --program` declares, pass --secret-file instead"
            )
        addresses = parse_store_addresses(options.join)
        if options.secret:
            _by_invitation(directory, addresses, options.secret)
        else:
            _by_declaration(directory, addresses, ProgramSecret.derive(read_secret(options.secret_file)))
        say(describe_program_certificate(directory))
    except (MadKVError, OSError) as error:
        if is_new:
            with suppress(OSError):
                directory.rmdir()
        return fail("certificates", error, 1)
    return 0


def _check_entries(directory: Path) -> None:
    """Raise Rejected if a directory has other files than a program's, as that of a machine does."""
    if others := [each for each in names_in(directory) if each not in FILES and not each.startswith(".")]:
        raise Rejected(
            f"{directory} already exists, and has other files than a program's certificate, such as {min(others)}: "
            "choose another directory"
        )


def _install(staging: Path, directory: Path) -> None:
    """Move the files into place. The certificate is last, so that a script may wait for it."""
    for name in (_AUTHORITY, _KEY, _CERTIFICATE):
        (staging / name).replace(directory / name)
    sync_directory(directory)


def _program_in(directory: Path) -> str:
    """Return the name in a directory's certificate; empty if there is no readable one."""
    try:
        return " and ".join(identity_in(directory / _CERTIFICATE).programs)
    except InvalidArgument:
        return ""


# --- By an invitation -------------------------------------------------------------------------------------------------


def _by_invitation(directory: Path, addresses: Sequence[Address], secret: str) -> None:
    """Redeem an invitation.

    A failed attempt leaves its key in the staging directory. The machine may already have bound the invitation to that
    key, and a retry then needs it.
    """
    # Reject a malformed secret here, rather than once for each address.
    Secret.read(secret)
    if exists := os.path.lexists(directory):
        _check_entries(directory)
        staging = directory / _STAGING
        make_directory(staging, 0o700)
    else:
        # Create the directory only at the end, because a script may take its existence as proof of success.
        staging = begin(directory)
    failures: list[Exception] = []
    for address in addresses:  # Only the machine that issued the invitation knows it.
        try:
            chain = _redeem(staging, address, secret, directory / _KEY)
            break
        except (MadKVError, OSError) as error:
            failures.insert(0, error)
            if len(failures) == len(addresses):
                raise max(failures, key=lambda each: isinstance(each, Rejected)) from None
            tell(f"trying the next address, since {show_address(address)} failed: {error}")
    if not exists:
        staging.rename(directory)
        sync_directory(directory.parent)
        return
    if (directory / _CERTIFICATE).exists() and not _is_successor(staging, directory, chain):
        kept = Path(tempfile.mkdtemp(prefix=f".{_program_in(staging)}-", dir=directory))
        staging.replace(kept)
        sync_directory(directory)
        raise Rejected(
            f"{directory} has the certificate of another program or store, which will not be overwritten. The new "
            f"certificate is in {kept}: move that directory elsewhere"
        )
    _install(staging, directory)
    shutil.rmtree(staging)


def _redeem(staging: Path, address: Address, secret: str, installed_key: Path) -> list[x509.Certificate]:
    """Redeem an invitation for a new key, because the installed key may have been revoked.

    If the invitation was already used, the operator may be repeating a command that succeeded. The invitation is then
    bound to the installed key, so try again with that.
    """
    try:
        return redeem(staging, address, secret, is_machine=False)
    except Rejected as refusal:
        if not str(refusal).startswith(ALREADY_USED) or not installed_key.exists():
            raise
    try:
        write_durably(staging / _KEY, read_bytes(installed_key).decode(errors="replace"))
        (staging / _KEY).chmod(0o600)
        return redeem(staging, address, secret, is_machine=False)
    except BaseException:
        # If this copy stayed, the next invitation would reuse it, and could list a revoked key again.
        (staging / _KEY).unlink(missing_ok=True)
        raise


def _is_successor(staging: Path, directory: Path, chain: Sequence[x509.Certificate]) -> bool:
    """Return whether the installed certificate belongs to the same program and store as the staged one."""
    if _program_in(directory) != _program_in(staging):
        return False
    installed = x509.load_pem_x509_certificate(read_bytes(directory / _CERTIFICATE))
    return any(has_signed(each, installed) for each in chain)


# --- By a declaration -------------------------------------------------------------------------------------------------


def _by_declaration(directory: Path, addresses: Sequence[Address], secret: ProgramSecret) -> None:
    """Fetch the certificate of a declared program. Several instances may do that in one directory at the same time."""
    make_directory(directory, 0o700)
    _check_entries(directory)
    with tempfile.TemporaryDirectory(prefix=f"{_STAGING}-", dir=directory) as scratch:
        write_self_signed(staging := Path(scratch))
        authority, certificate = _await_certificate(staging, addresses, secret)
        write_durably(staging / _AUTHORITY, authority.public_bytes(Encoding.PEM).decode())
        for name, pem in ((_CERTIFICATE, certificate.public_bytes(Encoding.PEM)), (_KEY, private_pem(secret.key))):
            write_durably(staging / name, pem.decode())
            (staging / name).chmod(0o600)
        if (before := _program_in(directory)) not in ("", name := _program_in(staging)):
            tell(f"warning: the certificate of program {name} replaces that of {before}")
        _install(staging, directory)


def _await_certificate(
    staging: Path, addresses: Sequence[Address], secret: ProgramSecret
) -> tuple[x509.Certificate, x509.Certificate]:
    """Try the machines in turn. Raises MadKVError if the store or all its machines refuse, or after the timeout."""
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    backoff = Backoff(PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)
    told: set[str] = set()
    while True:
        reasons, refusals = [], 0
        for address in addresses:
            try:
                return enrol(staging, address, secret)
            except Denied:  # The rights table refuses the program, so every machine would.
                raise
            except (MadKVError, OSError) as error:
                reasons.append(f"{show_address(address)}: {_reason(error)}")
                refusals += isinstance(error, Rejected)
        if refusals == len(addresses):
            raise Rejected("; ".join(reasons))
        if time.monotonic() >= deadline:
            raise Busy(f"no certificate within {WAIT_SECONDS_MAX:g} s. {'; '.join(reasons)}")
        for reason in reasons:
            if reason not in told:
                tell(f"waiting for the store. {reason}")
        told.update(reasons)
        time.sleep(backoff.next_seconds())  # There is no notification when a store starts to serve.


def _reason(error: Exception) -> str:
    why = (error.strerror if isinstance(error, OSError) else None) or str(error)
    if is_shed(error):
        return why
    if isinstance(error, (TLSError, ConnectionResetError)):  # These cases look the same from here.
        return f"it is starting, or its store has no TLS or does not issue certificates ({why})"
    if str(error) == NOT_ENROLLED:
        return "its version of MadKV has no declared programs: upgrade it, or use `madkv invite`"
    return why


def enrol(staging: Path, address: Address, secret: ProgramSecret) -> tuple[x509.Certificate, x509.Certificate]:
    """Return the certificates of the CA and of the program: see `madkv.pki.declarations` for the protocol.

    `staging` has the self-signed certificate. Raises MadKVError and OSError.
    """
    mine = own_key(staging).public_key()
    try:
        with UnverifiedConnection(address, files(staging, DEFAULT_CLIENT)) as connection:
            chain = connection.chain
            theirs = chain[0].public_key()
            proof = secret.proof(PROGRAM, (mine, theirs, chain[-1].public_key()))
            response = connection.call(codec.ENROL, codec.fields(proof=proof))
        authority = x509.load_pem_x509_certificate(codec.take_answer_field(response, b"ca"))
        proof = codec.take_answer_field(response, b"proof")
        if not secret.is_proved(proof, MACHINE, (mine, theirs, authority.public_key())):
            raise Rejected("it does not know the program's secret, so it is not a machine of the store")
        return authority, x509.load_pem_x509_certificate(codec.take_answer_field(response, b"pem"))
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise ProtocolError("it sent a certificate that cannot be read") from None
