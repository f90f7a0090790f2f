"""Verifies the sums of a replica's tables (`madkv.storage.sums`) when that cannot wait for the scrub.

Splits and backups ask for it. It also runs by itself on two occasions: to adopt the tables of an upgraded store, and on
a leader that is about to be the source of a damaged follower's rebuild.
"""

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from functools import partial
from typing import TypeVar

import attrs
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from madkv.errors import MadKVError
from madkv.raft.configuration import Member
from madkv.replica.interfaces import Readers, Storage
from madkv.replica.replica import Replica
from madkv.state.read_plans import Span
from madkv.storage.overlay import StoredView
from madkv.storage.records import Damaged
from madkv.storage.snapshot import PAIRS, SESSIONS
from madkv.storage.sums import STEP_BYTES, STEP_RECORDS, Audit

UPGRADE_POLL_SECONDS = 3.0
"""How often a store without sums checks whether its format level allows them."""

T = TypeVar("T")


def read_on_thread(readers: Readers, view: StoredView, work: Callable[[], T]) -> Deferred[T]:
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

    async def verify(self, between_steps: Callable[[], Awaitable[object]] | None = None) -> None:
        """Verify both tables. By default, pause for half of the time. Raises like `step`."""
        for table in PAIRS, SESSIONS:
            with closing(self._storage.audit(table)) as audit:
                while not audit.is_done:
                    began = self._clock.seconds()
                    await self.step(audit)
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
                with suppress(MadKVError):
                    await self.verify()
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
