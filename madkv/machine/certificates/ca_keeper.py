"""Keeps a running machine's CA and its list of machines up to date, and passes the CA's key on to listed machines."""

import errno
import json
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding
from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger

from madkv.errors import InvalidArgument, MadKVError, Rejected
from madkv.machine.peer_queries import QUERY_SECONDS_MAX, Peers
from madkv.model.addresses import Address
from madkv.model.backoff import Backoff
from madkv.model.rights import OPEN, Table
from madkv.node.process import Process
from madkv.pki import invitations, rotation
from madkv.pki.authority import Authority, private_pem
from madkv.pki.machine_certificates import own_key
from madkv.storage.files import is_disk_full
from madkv.storage.spare import SPARE_BYTES, fill_spare
from madkv.system.os_errors import explain, explain_write
from madkv.wire import codec
from madkv.wire.boxes import Box

PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.05, 5.0
"""The first and the longest pause between two rounds of requests for the key."""


class CAKeeper(Service):
    """Applies the managers' table to the `tls` directory; see `madkv.pki.rotation`."""

    log = Logger()

    def __init__(self, process: Process, directory: Path, peers: Callable[[], Iterable[Address]]) -> None:
        """`peers` returns the addresses of the other machines."""
        self._process = process
        self._directory = directory
        self._peers = peers
        self._table = OPEN
        self._is_behind = False  # whether the table or a fetched key has yet to take effect
        self._backoff = Backoff(PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX)
        self._next: IDelayedCall | None = None

    def startService(self) -> None:
        """Resume fetching a key, if the machine stopped before it had it."""
        super().startService()
        self._fetch_soon()

    def stopService(self) -> None:
        """Stop fetching."""
        super().stopService()
        if self._next is not None and self._next.active():
            self._next.cancel()

    def table_changed(self, table: Table) -> None:
        """Adopt a table that the manager has applied, outside the replica's current step."""
        self._process.reactor.callLater(0, self._adopt, table)

    def _adopt(self, table: Table) -> None:
        if self.running:
            self._table = table
            self._update_files()
            self._fetch_soon()

    def _update_files(self) -> None:
        """Save the table, and switch to its CA if this machine has that CA's key.

        If the disk is full and the spare file does not free enough room, the machine keeps running and retries later;
        `madkv remove` reports the delay. Exiting would be worse: the machine could not restart, and the disks of a
        store tend to fill up together.
        """
        try:
            if rotation.adopt(self._directory, self._table) or self._is_behind:
                self._is_behind = not self._process.reload_certificates()
        except MadKVError as error:
            # Without the new table, this machine would go on trusting a removed one.
            self._process.fail(error)
        except OSError as error:
            if not is_disk_full(error):
                self._process.fail(Rejected(explain(error)))
            elif not self._is_behind:
                self.log.error("the disk is full: trusting the previous machines and CA until there is room")
            self._is_behind = True

    # --- Fetching the key -----------------------------------------------------------------------------------------

    def _fetch_soon(self) -> None:
        self._backoff.reset()
        if self._next is None:
            self._schedule()
        elif self._next.active():  # Otherwise a round is in progress, and will schedule the next.
            self._next.reset(self._backoff.seconds)

    def _schedule(self) -> None:
        self._next = None
        if self.running and (self._is_behind or self._missing()):
            reactor = self._process.reactor
            self._next = reactor.callLater(self._backoff.seconds, lambda: Deferred.fromCoroutine(self._fetch()))

    def _missing(self) -> bytes:
        """Return the hash of the newest CA if this machine should have its key but does not, and otherwise b""."""
        table, directory = rotation.read_table(self._directory), self._directory
        is_listed = rotation.hash_of(own_key(directory)) in table.machines
        return table.authority if is_listed and table.authority != rotation.hash_of(Authority(directory).key) else b""

    async def _fetch(self) -> None:
        """Retry a failed update of the files, and query each other machine once."""
        if self._is_behind:
            self._update_files()
        peers = Peers(self._process.reactor, self._process.tls, "")
        for address in list(self._peers()):
            try:
                if self.running and not self._is_behind and (authority := self._missing()):
                    fields = codec.fields(to="m", ca=authority)
                    response = await peers.call(address, codec.GET_CA_KEY, fields, QUERY_SECONDS_MAX)
                    rotation.keep_key(self._directory, rotation.read_key(codec.take_answer_field(response, b"pem")))
                    self._is_behind = True
                    self._update_files()
            except (MadKVError, OSError) as error:
                self.log.debug("cannot fetch the key of the newest CA: {why}", why=str(error))
        paused_seconds = self._backoff.next_seconds()
        if paused_seconds < self._backoff.seconds == PAUSE_SECONDS_MAX and not self._is_behind and self._missing():
            self.log.warn("no running machine has the key of the newest CA: if it is lost, run `madkv new-ca`")
        self._schedule()

    # --- Requests -------------------------------------------------------------------------------------------------

    def make(self, box: Box) -> bytes:
        """Handle MakeCA. Raises MadKVError, also if this machine might have no room to switch to a new CA."""
        try:
            if fill_spare(self._directory) < SPARE_BYTES // 2:
                raise OSError(errno.ENOSPC, "no room for the spare file")
            link = rotation.make_link(self._directory, rotation.read_key(box[b"pem"]) if b"pem" in box else None)
        except OSError as error:
            raise Rejected(explain_write(error, self._directory)) from None
        return codec.fields(
            link=link.public_bytes(Encoding.DER),
            signer=Authority(self._directory).certificate.public_bytes(Encoding.DER),
            maker=rotation.hash_of(own_key(self._directory)),
        )

    def listed_machines(self) -> Collection[bytes]:
        """Return the keys of the machines in the table that was saved together with the CA's key."""
        return rotation.read_table(self._directory).machines

    def give_key(self, box: Box) -> bytes:
        """Handle GetCAKey, whose caller has been authorised. Raises MadKVError."""
        key = Authority(self._directory).key  # never an uncommitted one
        if rotation.hash_of(key) != codec.take_bytes(box, b"ca"):
            raise Rejected("this machine does not have the key of that CA")
        return codec.fields(pem=private_pem(key))

    def give_certificate(self) -> bytes:
        """Handle GetCA. Raises MadKVError."""
        return codec.fields(pem=Authority(self._directory).trust_anchor().public_bytes(Encoding.PEM))

    def void_invitations(self, box: Box) -> bytes:
        """Handle VoidInvitations. Raises MadKVError."""
        try:
            programs = json.loads(codec.take_blob(box, b"programs"))
        except ValueError, RecursionError:
            programs = None
        if not isinstance(programs, list) or not all(name and isinstance(name, str) for name in programs):
            raise InvalidArgument("the argument 'programs' is not a JSON list of names")
        try:
            invitations.void(self._directory, set(programs))
        except OSError as error:
            raise Rejected(explain(error)) from None
        return b""
