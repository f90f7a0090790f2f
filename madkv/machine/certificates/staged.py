"""The managed certificates of a starting machine, staged in `tls.new` until the start-up decision is final."""

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from shutil import rmtree
from typing import Any

import attrs
from twisted.application.internet import TimerService
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory
from twisted.internet.threads import deferToThreadPool

from madkv.errors import MadKVError
from madkv.limits import REPLICAS_MAX
from madkv.machine.certificates.ca_keeper import CAKeeper
from madkv.machine.certificates.enrol import redeem, release
from madkv.machine.certificates.enrol_service import EnrolmentFactory
from madkv.machine.decision import Request, Source
from madkv.machine.machine import OwnCA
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
from madkv.storage.directory.machine_record import RecordFile
from madkv.storage.directory.mount_points import is_vacant, make_private, move_files
from madkv.storage.files import is_disk_full
from madkv.storage.spare import create_spare
from madkv.system.local_addresses import interface_addresses
from madkv.tls import DAY_SECONDS, TLSFiles

POLL_SECONDS = 1.0
"""The wall clock is polled because it can jump at any time, without notification, past the certificate's expiry."""


@attrs.define
class _Issuer:
    """Issues the certificate of a machine's nodes, and enrols other machines and programs."""

    _hosts: Callable[[], list[str]]
    _directory: Path
    _nodes: list[str]
    enrol_factory: Factory = attrs.field(kw_only=True)

    def include(self, nodes: list[str]) -> None:
        """Also name these nodes in the next certificates."""
        self._nodes += [node for node in nodes if node not in self._nodes]

    def sign(self) -> None:
        """Write a new certificate, and reserve disk space for the next one."""
        MachineCertificates(self._directory, self._hosts()).certify(self._nodes)
        create_spare(self._directory)


class StagedCertificates:
    """A CA, and a temporary certificate with which the machine queries its peers."""

    def __init__(self, reactor: Any, root: Path, request: Request, *, source: Source) -> None:
        self._reactor = reactor
        self._directory = root / DIRECTORY
        self._staging = staging_of(self._directory)
        self._request = request
        self._source = source
        self._hosts: list[str] = []

    def _in_thread[T](self, work: Callable[[], T]) -> Deferred[T]:
        return deferToThreadPool(self._reactor, self._reactor.getThreadPool(), work)

    def stage(self) -> Deferred[TLSFiles]:
        """Obtain the CA, and return the temporary certificate. Fails with MadKVError or OSError."""
        return self._in_thread(self._stage)

    def _stage(self) -> TLSFiles:
        request = self._request
        # With `fsGroup`, Kubernetes gives the group access to all files of a volume each time it mounts it.
        for directory in (self._directory, self._staging):
            make_private(directory)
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
        # Peers accept only node certificates, but this machine may not have a replica number yet, so it uses `m`. With
        # --new, it must also notice an existing cluster that still has a member at this address. That cluster's
        # replicas send PeerHello only if the certificate has the name that they expect, so it lists all numbers.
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

    def install(self, *, is_new: bool) -> TLSFiles:
        """Move the CA into place, and return the machine's TLS files.

        `is_new` says that the machine has no store yet.
        """
        if self._source is Source.EXISTING_CA:
            rmtree(self._staging, ignore_errors=True)  # A full disk may have had no room for it.
        else:
            try:
                self._staging.rename(self._directory)
            except OSError:
                if not (self._directory.is_dir() and is_vacant(self._directory)):
                    raise
                move_files(self._staging, self._directory)  # It is a mount point.
        if is_new:
            forget_store(self._directory)
        return MachineCertificates(self._directory, self._hosts).files

    def serve(self, process: Process, nodes: list[str], file: RecordFile) -> OwnCA:
        """Add the services that renew the certificate of these nodes and that follow changes of the store's CA."""
        enrolment = EnrolmentFactory(process.reactor, self._directory, self._request.programs)
        issuer = _Issuer(self._current_hosts, self._directory, nodes, enrol_factory=enrolment)
        Renewal(process, hosts=self._current_hosts).setServiceParent(process)
        keeper = CAKeeper(process, self._directory, lambda: file.record.peers.values())
        keeper.setServiceParent(process)
        return OwnCA(issuer, keeper)

    def _current_hosts(self) -> list[str]:
        """Return the hosts to certify. A machine that listens on all interfaces may start before DHCP has answered."""
        if not self._request.bind:
            with suppress(OSError):  # The process has no free descriptor.
                return list(dict.fromkeys([*self._hosts, *interface_addresses()]))
        return self._hosts


class Renewal(TimerService):
    """Reissues the certificate for new connections whenever the wall clock has moved by a day, or `hosts` change."""

    def __init__(
        self, process: Process, now: Callable[[], float] = time.time, hosts: Callable[[], list[str]] = list
    ) -> None:
        super().__init__(POLL_SECONDS, self._renew_if_due)
        self.clock = process.reactor
        self._process = process
        self._now = now
        self._issued_at = now()
        self._hosts = hosts
        self._issued_for = hosts()

    def _renew_if_due(self) -> None:
        hosts = self._hosts()
        if abs(self._now() - self._issued_at) >= DAY_SECONDS or hosts != self._issued_for:
            self._issued_for = hosts
            self._issued_at = self._now()
            self._process.reload_certificates()
