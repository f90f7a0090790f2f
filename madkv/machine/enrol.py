"""The client side of enrolment: a new machine or program redeems an invitation for its certificate."""

import argparse
import datetime
import time
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from madkv.addresses import Address, parse_addresses, show_address
from madkv.client.blocking import connector
from madkv.client.certificates import DIRECTORY_VARIABLE
from madkv.client.io.event_loop import Loop, Unreachable
from madkv.console import fail, say
from madkv.errors import InvalidArgument, MadKVError, Rejected
from madkv.limits import ATTEMPT_SECONDS_MAX
from madkv.machine.join import wait_for
from madkv.pki.authority import CA, DEFAULT_CLIENT, files
from madkv.pki.invitations import Secret, fingerprint
from madkv.pki.machine_certificates import begin, own_key
from madkv.rpc.tls_context import fetch_last_certificate
from madkv.storage.directory import write_durably
from madkv.tls import TLSFiles
from madkv.wire import codec
from madkv.wire.boxes import Box

_ONE_DAY = datetime.timedelta(days=1)


def accept(directory: Path, machines: str, secret: str, *, is_machine: bool) -> None:
    """Redeem an invitation at the first of these machines, and create a certificate directory.

    A machine receives the CA key, and a program its certificate. The files are staged in another directory until they
    are complete. A retry reuses the same key, so the invitation remains valid for it.

    Raises MadKVError and OSError.
    """
    invitation, address = Secret.read(secret), parse_addresses(machines)[0]
    if directory.exists():
        raise Rejected(f"{directory} exists already, and nothing is overwritten: choose another directory")
    new = begin(directory)
    mine = files(new, DEFAULT_CLIENT)
    write_self_signed(new)
    wait_for([address])
    authority = fetch_last_certificate(address, mine)
    if fingerprint(authority) != invitation.authority:
        raise Rejected(
            f"{show_address(address)} does not belong to the store of this invitation, so the secret was not sent"
        )
    write_durably(new / f"{CA}.pem", authority.public_bytes(Encoding.PEM).decode())
    response = _ask(address, mine, codec.fields(password=invitation.password, machine=is_machine))
    path = new / (f"{CA}.key" if is_machine else f"{DEFAULT_CLIENT}.pem")
    write_durably(path, codec.take_answer_field(response, b"pem").decode())
    path.chmod(0o600)
    new.rename(directory)


def run(options: argparse.Namespace) -> int:
    """Run `madkv certificates --join`, and return the exit status."""
    try:
        if not options.secret:
            raise InvalidArgument("--join goes with --secret: copy the whole line of `madkv invite`")
        accept(options.dir, options.join, options.secret, is_machine=False)
    except (MadKVError, OSError) as error:
        return fail("certificates", error, 1)
    say(f"the certificate is in {options.dir}; programs find it by {DIRECTORY_VARIABLE}={options.dir.absolute()}")
    return 0


def write_self_signed(directory: Path) -> None:
    """Write a temporary self-signed certificate for the enrolling side's key."""
    key, now = own_key(directory), datetime.datetime.now(datetime.UTC)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "a newcomer")])
    certificate = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - _ONE_DAY)
        .not_valid_after(now + _ONE_DAY)
        .sign(key, hashes.SHA256())
    )
    write_durably(directory / f"{DEFAULT_CLIENT}.pem", certificate.public_bytes(Encoding.PEM).decode())


def _ask(address: Address, mine: TLSFiles, fields: bytes) -> Box:
    """Send the request to the machine that created the invitation. Its certificate must be issued by the CA."""
    loop = Loop(connector(mine))
    loop.deadline = time.monotonic() + 2 * ATTEMPT_SECONDS_MAX

    async def work() -> Box:
        connection = await loop.connect(address, ATTEMPT_SECONDS_MAX)
        return await connection.call(codec.CERTIFY, fields)

    try:
        return loop.run(work())
    except Unreachable as error:
        raise error.why from None
    finally:
        loop.close()
