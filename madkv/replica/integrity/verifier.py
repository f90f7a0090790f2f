"""Verifies the sums of a replica's tables (`madkv.storage.sums`) when that cannot wait for the scrub.

Splits and backups ask for it. It also runs by itself on two occasions: to adopt the tables of an upgraded store, and on
a leader that is about to be the source of a damaged follower's rebuild.
"""

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial

import attrs
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from madkv.errors import MadKVError
from madkv.model.status import Status
from madkv.raft.configuration import Member
from madkv.replica.interfaces import Readers, Storage
from madkv.replica.replica import Replica
from madkv.state.read_plans import Span
from madkv.storage.overlay import StoredView
from madkv.storage.records import Damaged
from madkv.storage.snapshot import PAIRS, SESSIONS
from madkv.storage.sums import STEP_BYTES, STEP_RECORDS, Audit

UPGRADE_POLL_SECONDS = 3.0
"""How long a store without sums waits before each attempt to compute them."""


def read_on_thread[T](readers: Readers, view: StoredView, work: Callable[[], T]) -> Deferred[T]:
    """Run `work`, which reads a view. Close the view once the thread has finished, even after a cancellation."""
    finished = Deferred[T]()

    def done(result: T | Exception) -> None:
        view.close()
        if isinstance(result, Exception):
            finished.errback(result)
        else:
            finished.callback(result)

    readers.run(work, done)
    return finished


class Verification:
    """How far the audits of both tables have come. Call `close` at the end."""

    def __init__(self) -> None:
        self.audits: dict[int, Audit] = {}

    @property
    def percent(self) -> int:
        """The share of the pairs that has been read. It stays at 99 during the audit of the sessions table."""
        audit = self.audits.get(PAIRS)
        return 0 if audit is None else min(99, 100 * audit.records_read // max(1, audit.records_total))

    def close(self) -> None:
        """End the audits, and forget their progress."""
        for audit in self.audits.values():
            audit.close()
        self.audits.clear()


@attrs.define(eq=False, slots=False, kw_only=True)
class Verifier:
    """Runs one replica's audits, on threads."""

    _replica: Replica
    _storage: Storage
    _readers: Readers | None
    """None only if the store has no file, and so no sums."""
    _clock: IReactorTime
    _adopted: Callable[[], None]

    def __attrs_post_init__(self) -> None:
        self.verified_for: set[Member] = set()
        """The followers after whose report of damage this replica has verified itself."""
        self._adoption = Verification()
        self._adopting: Deferred[None] = succeed(None)
        self._answering: Deferred[None] = succeed(None)

    def start(self) -> None:
        """Begin the work that needs no request."""
        self._replica.damage.reports.append(self._follower_is_damaged)
        self._adopting = Deferred.fromCoroutine(self._adopt())

    def stop(self) -> None:
        """End that work."""
        self._adopting.cancel()
        self._answering.cancel()

    @property
    def facts(self) -> Status:
        """The progress of the sums after an upgrade, while they are being computed."""
        return {"sums_percent": self._adoption.percent} if self._adoption.audits else {}

    async def verify(self) -> None:
        """Verify both tables, and pause for half of the time. Raises like `step`."""
        with closing(Verification()) as verification:
            await self.complete(verification)

    async def complete(
        self, verification: Verification, between_steps: Callable[[], Awaitable[object]] | None = None
    ) -> None:
        """Like `verify`. `between_steps` replaces the pauses. If it fails, another call goes on from there."""
        for table in PAIRS, SESSIONS:
            if table not in verification.audits:
                verification.audits[table] = self._storage.audit(table)
            audit = verification.audits[table]
            while not audit.is_done:
                began = self._clock.seconds()
                try:
                    await self.step(audit)
                except Exception:
                    verification.close()  # An audit that has found a wrong sum is done too, but must not count.
                    raise
                if between_steps is None:
                    await deferLater(self._clock, self._clock.seconds() - began)
                else:
                    await between_steps()

    async def step(self, audit: Audit) -> None:
        """Advance an unfinished audit. Raises Busy, or the replica's refusal if it is damaged."""
        assert self._readers is not None
        damage, read_ahead = self._replica.damage, self._replica.read_ahead
        if damage.is_found:  # Reading a damaged page again might abort the process.
            raise damage.refusal()
        if audit.table == PAIRS and read_ahead is not None:
            await read_ahead.prepare(Span(audit.position, None, STEP_RECORDS, STEP_BYTES), audit)
        view = self._storage.open_view()
        try:
            await read_on_thread(self._readers, view, partial(view.add_up, audit))
        except Damaged as error:
            raise damage.refusal(error) from None

    async def _adopt(self) -> None:
        with suppress(CancelledError, Damaged):  # The scrub reports a damaged sum.
            while not self._storage.has_sums():
                await deferLater(self._clock, UPGRADE_POLL_SECONDS)
                if self._storage.has_sums():  # The store is new, or has installed a snapshot.
                    return
                with suppress(MadKVError), closing(self._adoption):
                    await self.complete(self._adoption)
                if self._storage.has_sums():
                    self._replica.flush_soon(even_if_empty=True)
                    self._adopted()

    def _follower_is_damaged(self, follower: Member) -> None:
        async def verify() -> None:
            with suppress(CancelledError, MadKVError):  # The follower repeats its report.
                await self.verify()
                self.verified_for = (self.verified_for | {follower}) & self._replica.core.configuration.members

        if self._answering.called and follower not in self.verified_for:
            self._answering = Deferred.fromCoroutine(verify())
