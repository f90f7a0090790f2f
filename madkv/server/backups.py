"""Backups in progress: a client reads all pairs of a group page by page, as they were at one moment.

The pairs come from a *cut*, which is linearizable: it is taken after a read of its own, so it contains every write that
was acknowledged before the call. Later writes do not change it. Each cut holds an LMDB read transaction, and LMDB
cannot reuse the pages that this needs. So the number of backups and their time are limited. A page is read only when
the client asks for it, on a thread that may wait for the disk.

A client that reads several groups begins in all of them, and lets the cuts wait until each has its turn.
"""

from collections.abc import Callable, Iterator

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from madkv.errors import Busy, InternalError, ScanExpired
from madkv.limits import BACKUP_GROWTH_BYTES, BACKUP_IDLE_SECONDS_MAX, BACKUP_SECONDS_MAX, BACKUPS_MAX
from madkv.node.node import ReplicaHost
from madkv.ranges import Ownership
from madkv.replica.proposals import result_of
from madkv.rpc.log_throttle import ThrottledLog
from madkv.rpc.protocol import BoxProtocol
from madkv.server.cursors import Cursors
from madkv.server.txn.lock_waits import LockWaits
from madkv.server.watches import Watches
from madkv.state.state_machine import StateMachine
from madkv.storage.memory import next_page
from madkv.storage.overlay import OverlayReadView
from madkv.storage.records import Damaged
from madkv.wire import codec
from madkv.wire.boxes import blob, field

Page = tuple[bytes, bool]
"""Encoded pairs, and whether they are the last ones."""


@attrs.define(eq=False)
class _Backup:
    cut: OverlayReadView
    pairs: Iterator[tuple[bytes, bytes]]
    began_bytes: int
    """The size of the data file at the beginning."""
    ends: float
    """When the client must have read everything. The time in which it lets the cut wait does not count."""

    def close(self) -> None:
        self.cut.close()


@attrs.define(eq=False, slots=False)
class Backups:
    """The backups of one replica. Each waits in `Cursors` for the client to ask for the next page."""

    log = Logger()

    _clock: IReactorTime
    _host: ReplicaHost
    _ownership: Callable[[], Ownership]
    _locked: LockWaits
    _in_thread: Callable[[Callable[[], Page]], Deferred[Page]]
    """Calls a function on another thread."""

    def __attrs_post_init__(self) -> None:
        self._beginnings = ThrottledLog(self._clock, self.log)
        self._waiting = Cursors(self._clock)
        self._beginning = 0
        self._reading = 0
        """How many threads are reading a page. A cut must not be closed until its thread has finished."""
        self._all_have_read: Deferred[None] | None = None
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._waiting) + self._beginning + self._reading

    async def begin(self, owner: BoxProtocol, watches: Watches, *, waits: bool) -> bytes:
        """Begin a backup. Return the fields of the answer: group, log index, term, owned ranges, the position in the
        log, the first page, and the highest token if there is one.

        With `waits`, the backup replaces the waiting ones of this client, and there is no page yet.

        Raises the same errors as a read, and Busy if there are too many backups.
        """
        if waits:
            self._waiting.close_all_of(owner)
        if self._is_closed or len(self) >= BACKUPS_MAX:
            raise Busy(f"this server makes at most {BACKUPS_MAX} backups at a time")
        self._beginning += 1
        try:
            # Wait until this replica has confirmed that it leads and has applied all acknowledged writes.
            await self._read()
            if self._locked.prepared.transactions:  # their transactions may have been acknowledged, too
                await self._locked.wait_for_prepared()
                await self._read()
        finally:
            self._beginning -= 1
        self._check_wanted(owner)
        # This runs in the same turn of the reactor as the release of the read, or nothing was applied since then.
        host, ownership = self._host, self._ownership()
        index = host.fsm.last_applied
        term = host.replica.core.log.term_of(index)
        assert term is not None, "the term of the last applied entry is known"
        machine = host.fsm
        assert isinstance(machine, StateMachine)
        bound, token = frozenset(machine.leases.attached), machine.leases.token
        cut = host.pairs.read_view()
        # The owner of a lease does not renew it in the cluster that the backup is restored to.
        pairs = (pair for pair in cut if pair[0] not in bound)
        backup = _Backup(cut, pairs, host.storage.file.used_bytes, self._clock.seconds() + BACKUP_SECONDS_MAX)
        self._beginnings.emit(f"a backup of group {host.group} begins, as of entry {index}")
        head = codec.fields(group=host.group, index=index, term=term, ownership=ownership, token=token or None)
        return head + field(b"position", watches.position) + await self._next(backup, owner, waits=waits)

    async def _read(self) -> None:
        ranges = self._ownership().ranges
        await result_of(self._host.replica.read, ranges[0].start if ranges else b"")

    async def go_on(self, cursor: int, owner: BoxProtocol, *, waits: bool) -> bytes:
        """Return the fields of the answer with the next page, or without pairs if the client lets the backup wait.

        Raises ScanExpired if the cut is no longer open.
        """
        return await self._next(self._waiting.take(cursor, owner), owner, waits=waits)

    def close_all_of(self, owner: BoxProtocol) -> None:
        """End the backups of a connection that was closed."""
        self._waiting.close_all_of(owner)

    async def close(self) -> None:
        """End all backups. When this returns, no thread is reading any more."""
        self._is_closed = True
        self._waiting.close()
        if self._reading:
            self._all_have_read = Deferred()
            await self._all_have_read

    def _check_wanted(self, owner: BoxProtocol) -> None:
        if self._is_closed or not owner.open:
            raise ScanExpired("this server is ending" if self._is_closed else "the client has disconnected")

    async def _next(self, backup: _Backup, owner: BoxProtocol, *, waits: bool) -> bytes:
        """Read a page on another thread, unless the backup waits. Then keep it for the next page, or close it."""
        cursor = None
        self._reading += 1
        try:
            if waits:
                page, is_last, backup.ends = b"", False, self._clock.seconds() + BACKUP_SECONDS_MAX
            else:
                page, is_last = await self._in_thread(lambda: _page(backup.pairs))
            self._check_wanted(owner)
            if not is_last:
                cursor = self._waiting.keep(backup, owner, self._seconds_left(backup))
        except Damaged as error:  # the replica ends, so that another one leads; the operator gets the details
            self._host.replica.fail(error)
            raise InternalError(f"the data of {self._host.group} cannot be read: {error}") from None
        finally:
            if cursor is None:
                backup.close()
            self._reading -= 1
            if self._all_have_read is not None and not self._reading:
                self._all_have_read.callback(None)
        return blob(b"pairs", page) + (b"" if cursor is None else codec.integer(b"cursor", cursor))

    def _seconds_left(self, backup: _Backup) -> float:
        """Return how long a backup may wait for its client. Raises ScanExpired if it has to end now."""
        seconds = backup.ends - self._clock.seconds()
        if seconds <= 0:
            raise ScanExpired(f"the backup of a group may take at most {BACKUP_SECONDS_MAX:g} s")
        if self._host.storage.file.used_bytes - backup.began_bytes > max(backup.began_bytes, BACKUP_GROWTH_BYTES):
            raise ScanExpired(
                "too much was written since this backup began: it would keep too much old data on the disk"
            )
        return min(BACKUP_IDLE_SECONDS_MAX, seconds)


def _page(pairs: Iterator[tuple[bytes, bytes]]) -> Page:
    page, last = next_page(pairs)
    return codec.encode_pairs(page), last is None
