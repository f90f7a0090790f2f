"""The client side of enrolment: a new machine or program redeems an invitation for its certificate."""

import socket
import time
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from madkv.errors import ClusterUnreachable, Rejected
from madkv.limits import ATTEMPT_SECONDS_MAX
from madkv.machine.decision import STARTING_SECONDS_MAX
from madkv.model.addresses import Address, show_address
from madkv.model.advice import unreachable_store
from madkv.pki.authority import CA, DEFAULT_CLIENT, EPOCH, FOREVER, files, suits_as_anchor
from madkv.pki.invitations import Secret, fingerprint
from madkv.pki.machine_certificates import own_key
from madkv.pki.refresh import ask_machine, fetch_chain, refresh
from madkv.storage.directory.directory import write_durably
from madkv.system.small_files import read_bytes
from madkv.wire import codec

POLL_SECONDS = 0.2


def redeem(staging: Path, address: Address, secret: str, *, is_machine: bool) -> list[x509.Certificate]:
    """Redeem an invitation at the machine that issued it, into a staging directory.

    A machine receives the CA key, and a program its certificate. A retry in the same directory reuses the same key, so
    the invitation remains valid for it. Return the machine's chain. Raises MadKVError and OSError.
    """
    invitation, mine = Secret.read(secret), files(staging, DEFAULT_CLIENT)
    write_self_signed(staging)
    wait_for(address)
    chain = fetch_chain(address, mine)
    authority = next((each for each in chain if fingerprint(each) == invitation.authority), None)
    if authority is None:
        raise Rejected(
            f"{show_address(address)} is not in the store that issued this invitation, so the secret was not sent"
        )
    if is_machine and authority != chain[-1]:
        raise Rejected("the store has replaced its CA since this invitation: run `madkv invite` for a new one")
    write_durably(staging / f"{CA}.pem", authority.public_bytes(Encoding.PEM).decode())
    response = ask_machine(address, mine, codec.CERTIFY, codec.fields(password=invitation.password, machine=is_machine))
    path = staging / (f"{CA}.key" if is_machine else f"{DEFAULT_CLIENT}.pem")
    write_durably(path, codec.take_answer_field(response, b"pem").decode())
    path.chmod(0o600)
    if not is_machine and (authority != chain[-1] or not suits_as_anchor(authority)):
        refresh(staging, address)  # For example, the store has replaced its CA since the invitation.
    return chain


def release(staging: Path, address: Address, secret: str) -> None:
    """Release a machine's invitation for reuse, if `redeem` may have consumed it. Raises MadKVError and OSError."""
    invitation, trusted = Secret.read(secret), staging / f"{CA}.pem"
    if trusted.exists() and fingerprint(x509.load_pem_x509_certificate(read_bytes(trusted))) == invitation.authority:
        write_self_signed(staging)
        fields = codec.fields(password=invitation.password, machine=True, release=True)
        ask_machine(address, files(staging, DEFAULT_CLIENT), codec.CERTIFY, fields)


def wait_for(address: Address) -> None:
    """Wait until a machine accepts connections, since it may still be starting.

    Raises ClusterUnreachable on a timeout, or if the host is unreachable.
    """
    deadline = time.monotonic() + STARTING_SECONDS_MAX
    while True:
        try:
            socket.create_connection(address, ATTEMPT_SECONDS_MAX).close()
            return
        except ConnectionRefusedError:
            pass
        except OSError as error:
            raise ClusterUnreachable(f"cannot reach {show_address(address)}: {error.strerror or error}") from None
        if time.monotonic() >= deadline:
            raise ClusterUnreachable(f"no response from {show_address(address)}: {unreachable_store(address[1])}")
        time.sleep(POLL_SECONDS)  # There is no notification when another process starts listening.


def write_self_signed(directory: Path) -> None:
    """Write a temporary self-signed certificate for the key of the machine or program that is enrolling."""
    key, name = own_key(directory), x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "a newcomer")])
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), EPOCH, FOREVER)
    certificate = builder.sign(key, hashes.SHA256())
    write_durably(directory / f"{DEFAULT_CLIENT}.pem", certificate.public_bytes(Encoding.PEM).decode())
