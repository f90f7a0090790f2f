"""The enrolment service, which exchanges invitations for certificates.

Its clients present self-signed certificates, and are only allowed to redeem or release an invitation. A removed
machine also ends up here, and only learns that it was removed.
"""

from functools import partial
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from twisted.internet.defer import Deferred, DeferredLock
from twisted.internet.interfaces import IAddress
from twisted.internet.protocol import Factory
from twisted.internet.threads import deferToThreadPool

from madkv.errors import MadKVError, Rejected, Removed
from madkv.host.small_files import read_bytes
from madkv.model.rights import key_hash
from madkv.model.roles import CLIENT, SCHEME
from madkv.operate.rights import admit
from madkv.pki.authority import CA, EPOCH, Authority
from madkv.pki.invitations import Invitation, has_pending_row, restore, use
from madkv.rpc.protocol import BoxProtocol
from madkv.tls import SHUT_OUT
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, Box, field

PROGRAM_DAYS = 3650
"""The validity period of a program's certificate, which is never renewed."""
ADMIT_SECONDS_MAX = 3.0
"""How long an enrolment waits for a group, so that its error arrives before the connection times out."""


class _EnrolmentProtocol(BoxProtocol):
    """One enrolment connection. The transport times out after a few seconds."""

    box_bytes_max = 1024

    def __init__(self, reactor: Any, certificates: Path, admissions: DeferredLock) -> None:
        super().__init__(reactor)
        self._reactor = reactor
        self._certificates = certificates
        self._admissions = admissions
        self._is_admitting = False

    def box_received(self, box: Box) -> None:
        """Handle a request."""
        Deferred.fromCoroutine(self._answer(box)).addErrback(
            lambda failure: self.log.failure("an enrolment failed unexpectedly", failure)
        )

    async def _answer(self, box: Box) -> None:
        tag = box.get(ASK, b"")
        try:
            self.send(codec.answer(tag, field(b"pem", await self._pem(box))))
        except (MadKVError, OSError) as error:
            refusal = error if isinstance(error, MadKVError) else Rejected(str(error))
            self.log.info("refused to enrol {peer}: {why}", peer=self.peer, why=refusal)
            self.send(codec.answer_error(tag, refusal))

    async def _pem(self, box: Box) -> bytes:
        """Return the CA key for a machine, or a certificate for a program."""
        if self.transport.is_removed:
            raise Removed(SHUT_OUT)
        if box.get(COMMAND) != codec.CERTIFY:
            raise Rejected("this certificate was not issued by the store's CA: enrol with `madkv invite`")
        key = self.transport.getPeerCertificate().to_cryptography().public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise Rejected("enrolment requires an elliptic curve key")
        encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        is_machine = box.get(b"machine") == b"True"
        password = codec.take_bytes(box, b"password")
        if box.get(b"release") == b"True":
            restore(self._certificates, password, encoded)
            self.log.info("{peer} released an invitation", peer=self.peer)
            return b""
        invitation = use(self._certificates, password, encoded, is_machine=is_machine)
        self.log.info("{peer} redeemed an invitation", peer=self.peer)
        if is_machine:
            return read_bytes(self._certificates / f"{CA}.key")
        await self._list(invitation, key_hash(encoded), has_pending_row(self._certificates, password))
        uri = f"{SCHEME}{CLIENT}/{invitation.program}"
        certificate = Authority(self._certificates).certify(key, [uri], days=PROGRAM_DAYS, is_node=False, since=EPOCH)
        return certificate.public_bytes(Encoding.PEM)

    async def _list(self, invitation: Invitation, key: bytes, is_row_pending: bool) -> None:
        """List a program's key in the rights table of every group. Raises MadKVError and OSError."""
        if self._is_admitting:
            raise Rejected("an enrolment is in progress on this connection")
        self._is_admitting = True
        await self._admissions.acquire()
        try:
            if not self.open:
                raise Rejected("the connection timed out")
            root, pool = self._certificates.parent, self._reactor.getThreadPool()
            work = partial(
                admit, root, invitation.program, invitation.revocations, key, is_row_pending, ADMIT_SECONDS_MAX
            )
            await deferToThreadPool(self._reactor, pool, work)
        except MadKVError as error:  # Clients would retry some kinds, or not know them.
            raise Rejected(str(error)) from None
        finally:
            self._is_admitting = False
            self._admissions.release()


class EnrolmentFactory(Factory):
    """Accepts enrolment connections."""

    noisy = False

    def __init__(self, clock: Any, certificates: Path) -> None:
        self._clock = clock
        self._certificates = certificates
        self._admissions = DeferredLock()  # Enrolments take one thread at most, and their edits do not conflict.

    def buildProtocol(self, addr: IAddress | None) -> _EnrolmentProtocol:
        """Return a protocol for a connection."""
        return _EnrolmentProtocol(self._clock, self._certificates, self._admissions)
