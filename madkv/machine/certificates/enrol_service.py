"""The enrolment service, which issues certificates for invitations, and for the secrets of declared programs.

Its clients present self-signed certificates, and are only allowed to enrol, or to release an invitation. A removed
machine also ends up here, and only learns that it was removed.
"""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from twisted.internet.defer import Deferred, DeferredLock
from twisted.internet.interfaces import IAddress
from twisted.internet.protocol import Factory
from twisted.internet.threads import deferToThreadPool

from madkv.errors import Busy, MadKVError, Rejected, Removed
from madkv.model.rights import key_hash
from madkv.model.roles import CLIENT, SCHEME
from madkv.operate.security.declare import declare
from madkv.operate.security.rights import admit
from madkv.pki.authority import CA, EPOCH, Authority
from madkv.pki.declarations import MACHINE, PROGRAM, Declaration
from madkv.pki.invitations import has_pending_row, restore, use
from madkv.pki.machine_certificates import own_key
from madkv.rpc.protocol import BoxProtocol
from madkv.system.small_files import read_bytes
from madkv.tls import PROGRAM_DAYS, SHUT_OUT
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, Box, field

ADMIT_SECONDS_MAX = 3.0
"""How long an enrolment waits for a group, so that its error arrives before the connection times out."""
NOT_ENROLLED = "this certificate was not issued by the store's CA: enrol with `madkv invite`"
"""The refusal of any other command. Machines of earlier releases also give it for `Enrol`."""


class _EnrolmentProtocol(BoxProtocol):
    """One enrolment connection. The transport times out after a few seconds."""

    box_bytes_max = 1024

    def __init__(
        self, reactor: Any, certificates: Path, admissions: DeferredLock, programs: Sequence[Declaration]
    ) -> None:
        super().__init__(reactor)
        self._reactor = reactor
        self._certificates = certificates
        self._admissions = admissions
        self._programs = programs
        self._has_tried_proof = False
        self._is_admitting = False

    def box_received(self, box: Box) -> None:
        """Handle a request."""
        Deferred.fromCoroutine(self._answer(box)).addErrback(
            lambda failure: self.log.failure("an enrolment failed unexpectedly", failure)
        )

    async def _answer(self, box: Box) -> None:
        tag = box.get(ASK, b"")
        try:
            self.send(codec.answer(tag, await self._response(box)))
        except (MadKVError, OSError) as error:
            refusal = error if isinstance(error, MadKVError) else Rejected(str(error))
            self.log.info("refused to enrol {peer}: {why}", peer=self.peer, why=refusal)
            self.send(codec.answer_error(tag, refusal))

    async def _response(self, box: Box) -> bytes:
        if self.transport.is_removed:
            raise Removed(SHUT_OUT)
        if box.get(COMMAND) not in (codec.CERTIFY, codec.ENROL):
            raise Rejected(NOT_ENROLLED)
        key = self.transport.getPeerCertificate().to_cryptography().public_key()
        if not isinstance(key, ec.EllipticCurvePublicKey):
            raise Rejected("enrolment requires an elliptic curve key")
        if box[COMMAND] == codec.ENROL:
            return await self._enrol(codec.take_bytes(box, b"proof"), key)
        return field(b"pem", await self._redeem(box, key))

    async def _enrol(self, proof: bytes, caller: ec.EllipticCurvePublicKey) -> bytes:
        """Handle Enrol: see `madkv.pki.declarations` for the protocol."""
        if self._has_tried_proof:
            raise Rejected("a connection may send only one proof")
        self._has_tried_proof = True
        authority = Authority(self._certificates)
        keys = caller, own_key(self._certificates).public_key(), authority.key.public_key()
        proved = [each for each in self._programs if each.secret.is_proved(proof, PROGRAM, keys)]
        if not proved:
            raise Rejected("it declares no program with this secret: check the --program of its `madkv start`")
        (program,) = proved
        try:
            await self._in_turn(partial(declare, self._certificates.parent, program, ADMIT_SECONDS_MAX))
        except Rejected:
            raise
        except (MadKVError, OSError) as error:
            raise Busy(f"its store is not ready: {error}") from None
        if Authority(self._certificates).certificate != authority.certificate:
            raise Busy("its store has just replaced its CA")
        self.log.info("{peer} enrolled as program {name}", peer=self.peer, name=program.name)
        return codec.fields(
            pem=_certify(authority, program.name, program.secret.key.public_key()),
            ca=authority.trust_anchor().public_bytes(Encoding.PEM),
            proof=program.secret.proof(MACHINE, keys),
        )

    async def _redeem(self, box: Box, key: ec.EllipticCurvePublicKey) -> bytes:
        """Handle Certify. Return the CA key for a machine, or a certificate for a program."""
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
        root, is_row_pending = self._certificates.parent, has_pending_row(self._certificates, password)
        listing = invitation.program, invitation.revocations, key_hash(encoded), is_row_pending
        try:
            await self._in_turn(partial(admit, root, *listing, ADMIT_SECONDS_MAX))
        except MadKVError as error:
            # Send every error as Rejected. Clients would retry some error classes, and do not know others.
            raise Rejected(str(error)) from None
        return _certify(Authority(self._certificates), invitation.program, key)

    async def _in_turn(self, work: Callable[[], object]) -> None:
        """Do blocking work on the rights table, after that of earlier enrolments. Raises MadKVError and OSError."""
        if self._is_admitting:
            raise Rejected("an enrolment is in progress on this connection")
        self._is_admitting = True
        await self._admissions.acquire()
        try:
            if not self.open:
                raise Rejected("the connection timed out")
            await deferToThreadPool(self._reactor, self._reactor.getThreadPool(), work)
        finally:
            self._is_admitting = False
            self._admissions.release()


def _certify(authority: Authority, program: str, key: ec.EllipticCurvePublicKey) -> bytes:
    uris = [f"{SCHEME}{CLIENT}/{program}"]
    return authority.certify(key, uris, days=PROGRAM_DAYS, is_node=False, since=EPOCH).public_bytes(Encoding.PEM)


class EnrolmentFactory(Factory):
    """Accepts enrolment connections."""

    noisy = False

    def __init__(self, clock: Any, certificates: Path, programs: Sequence[Declaration]) -> None:
        self._clock = clock
        self._programs = programs
        self._certificates = certificates
        self._admissions = DeferredLock()  # Enrolments take one thread at most, and their edits do not conflict.

    def buildProtocol(self, addr: IAddress | None) -> _EnrolmentProtocol:
        """Return a protocol for a connection."""
        return _EnrolmentProtocol(self._clock, self._certificates, self._admissions, self._programs)
