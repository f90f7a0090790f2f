"""The managed certificates of a starting machine, staged in `tls.new` until the start-up decision is final."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from shutil import rmtree
from typing import Any, TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThreadPool

from madkv.errors import MadKVError
from madkv.limits import REPLICAS_MAX
from madkv.machine.ca_keeper import CAKeeper
from madkv.machine.decision import Request, Source
from madkv.machine.enrol import redeem, release
from madkv.machine.enrol_service import serve_enrolment
from madkv.machine.machine import Machine
from madkv.node.process import Process
from madkv.pki.authority import DIRECTORY
from madkv.pki.machine_certificates import (
    MachineCertificates,
    begin,
    copy_authority,
    hosts_of,
    make_authority,
    staging_of,
)
from madkv.pki.rotation import forget_store
from madkv.storage.files import is_disk_full
from madkv.storage.spare import create_spare
from madkv.tls import TLSFiles

T = TypeVar("T")


class StagedCertificates:
    """A CA, and a temporary certificate with which the machine queries its peers."""

    def __init__(self, reactor: Any, root: Path, request: Request, source: Source) -> None:
        self._reactor = reactor
        self._directory = root / DIRECTORY
        self._staging = staging_of(self._directory)
        self._request = request
        self._source = source
        self._hosts: list[str] = []

    def _in_thread(self, work: Callable[[], T]) -> Deferred[T]:
        return deferToThreadPool(self._reactor, self._reactor.getThreadPool(), work)

    def stage(self) -> Deferred[TLSFiles]:
        """Obtain the CA, and return the temporary certificate. Fails with MadKVError or OSError."""
        return self._in_thread(self._stage)

    def _stage(self) -> TLSFiles:
        request = self._request
        self._hosts = hosts_of(request.advertised[0], request.bind, request.names)
        try:
            return self._write_files()
        except OSError as error:
            if not is_disk_full(error) or self._source is not Source.EXISTING_CA:
                raise
            return MachineCertificates(self._directory).files  # A full disk must not prevent a restart.

    def _write_files(self) -> TLSFiles:
        request, staging = self._request, begin(self._directory)
        if self._source is Source.EXISTING_CA:
            copy_authority(self._directory, staging)
        elif request.invitation is not None:
            redeem(staging, request.join[0], request.invitation.text, is_machine=True)
        else:
            make_authority(staging, request.shared_secret.text if request.shared_secret else None)
        temporary = MachineCertificates(staging, self._hosts)
        # Peers accept only node certificates, but this machine may not have a replica number yet.
        # Replicas that still expect a member at this address check for its number before they identify themselves.
        former = [f"m.{number}" for number in range(REPLICAS_MAX)] if request.new else []
        temporary.certify(["m", *former])
        return temporary.files

    async def discard(self) -> None:
        """Remove the staged files. If an invitation was redeemed for them, make it valid again."""
        request = self._request
        if self._source is Source.INVITATION and request.invitation is not None:
            with suppress(MadKVError, OSError):  # Do not mask the error that caused the start to fail.
                await self._in_thread(partial(release, self._staging, request.join[0], request.invitation.text))
        rmtree(self._staging)

    def install(self, process: Process, nodes: list[str], *, is_new: bool) -> TLSFiles:
        """Install the CA, and have the process issue and renew a certificate for these nodes. Return the TLS files.

        `is_new` says that the machine has no store yet.
        """
        if self._source is Source.EXISTING_CA:
            rmtree(self._staging, ignore_errors=True)  # A full disk may have had no room for it.
        else:
            self._staging.rename(self._directory)
        if is_new:
            forget_store(self._directory)
        own = MachineCertificates(self._directory, self._hosts)

        def renew() -> None:
            own.certify(nodes)
            create_spare(self._directory)

        serve_enrolment(process, self._directory, renew)
        return own.files

    def follow(self, process: Process, machine: Machine) -> None:
        """Have a machine that is about to start follow the changes of its store's CA."""
        keeper = CAKeeper(process, self._directory, lambda: machine.file.record.peers.values())
        machine.manager.serve_ca(keeper)
        keeper.setServiceParent(process)
