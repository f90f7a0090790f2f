"""What a process with certificates of its own does for them: it renews its own, and lets newcomers in.

Newcomers show certificates that no CA has issued. They can use an invitation, and nothing else.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from twisted.application.service import Service
from twisted.internet.interfaces import IAddress, IDelayedCall, IReactorTime
from twisted.internet.protocol import Factory

from madkv.errors import MadKVError, Rejected
from madkv.node.process import Process
from madkv.pki.authority import CA, Authority
from madkv.pki.invitations import use
from madkv.rpc.protocol import BoxProtocol
from madkv.tls import CLIENT, DAY_SECONDS, SCHEME
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, Box, field

PROGRAM_DAYS = 3650
"""How long the certificate of a program is valid: nothing renews it."""


class Renewal(Service):
    """Signs a new certificate for the machine every day. New connections use it, without a restart."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._next: IDelayedCall | None = None

    def startService(self) -> None:
        """Wait for the first time: the process has just signed one."""
        super().startService()
        self._next = self._process.reactor.callLater(DAY_SECONDS, self._renew)

    def stopService(self) -> None:
        """Stop waiting."""
        super().stopService()
        if self._next is not None and self._next.active():
            self._next.cancel()

    def _renew(self) -> None:
        self._process.reload_certificates()
        self._next = self._process.reactor.callLater(DAY_SECONDS, self._renew)


class _Newcomer(BoxProtocol):
    """One connection. Its transport ends it after some seconds."""

    box_bytes_max = 1024

    def __init__(self, clock: IReactorTime, certificates: Path) -> None:
        super().__init__(clock)
        self._certificates = certificates

    def box_received(self, box: Box) -> None:
        """Answer a call."""
        tag = box.get(ASK, b"")
        try:
            self.send(codec.answer(tag, field(b"pem", self._pem(box))))
        except (MadKVError, OSError) as error:
            refusal = error if isinstance(error, MadKVError) else Rejected(str(error))
            self.log.info("refused the newcomer {peer}: {why}", peer=self.peer, why=refusal)
            self.send(codec.answer_error(tag, refusal))

    def _pem(self, box: Box) -> bytes:
        """Return the key of the CA for a machine, and a certificate for a program."""
        if box.get(COMMAND) != codec.CERTIFY:
            raise Rejected(
                "this side's certificate is not one of the store: `madkv invite` lets machines and programs in"
            )
        key = self.transport.getPeerCertificate().to_cryptography().public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise Rejected("the key of a newcomer must be an elliptic curve key")
        encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        is_machine = box.get(b"machine") == b"True"
        invitation = use(self._certificates, codec.take_bytes(box, b"password"), encoded, is_machine=is_machine)
        self.log.info("{peer} has used an invitation", peer=self.peer)
        if is_machine:
            return (self._certificates / f"{CA}.key").read_bytes()
        uri = f"{SCHEME}{CLIENT}/{invitation.program}"
        certificate = Authority(self._certificates).certify(key, [uri], days=PROGRAM_DAYS, is_node=False)
        return certificate.public_bytes(Encoding.PEM)


def serve_newcomers(process: Process, certificates: Path, sign: Callable[[], None]) -> None:
    """Let a process use its own certificates, which `sign` renews, and answer newcomers."""
    process.newcomers, process.sign = Newcomers(process.reactor, certificates), sign
    Renewal(process).setServiceParent(process)


class Newcomers(Factory):
    """The connections of newcomers to a machine."""

    noisy = False

    def __init__(self, clock: Any, certificates: Path) -> None:
        self._clock = clock
        self._certificates = certificates

    def buildProtocol(self, addr: IAddress | None) -> _Newcomer:
        """Return a protocol for a connection."""
        return _Newcomer(self._clock, self._certificates)
