"""The scrub: reads all of a replica's tables slowly, so that damage is found before a second copy has any.

Each step runs on a thread, in a read transaction of its own. It verifies the checksums and the order of some records,
and that a lookup finds each of them. Since those may have come from the page cache, it then compares their pages with
the disk. A server also compares each step's pairs with the other replicas' (`madkv.server.comparison`). The last
step of each table verifies its sum (`madkv.storage.sums`).

After the pairs and the sessions come the meta table and the log (`madkv.storage.disk_scan`). The log may grow faster
than it is read, so a pass ends at the entry that was the last one when it reached the log.

The scrub begins with a flush, and also checks the form of the free list. The pages that it reads directly belong to its
read transaction, so no commit writes to them meanwhile.
"""

from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from functools import partial
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.error import ConnectingCancelledError
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from madkv.errors import Busy
from madkv.limits import KIB
from madkv.replica.damage import SCRUBBED
from madkv.replica.integrity.verifier import read_on_thread
from madkv.replica.interfaces import Readers, Storage
from madkv.storage.disk_scan import check_log, check_meta_table
from madkv.storage.overlay import Step, StoredView
from madkv.storage.records import Damaged, index_key
from madkv.storage.snapshot import PAIRS, SESSIONS
from madkv.storage.sums import Audit

FIRST_SECONDS, PERIOD_SECONDS = 30.0, 24 * 3600.0
"""The first pass begins this long after the start, and each further one this long after the previous one began."""
FLUSH_SECONDS = 0.5
"""How long a pass waits for its flush. Whatever takes longer may be left to the next pass."""
JOIN_SECONDS = 1.0
"""How long after another replica this one begins a pass with it. The first can then compare each range for both."""
BYTES_PER_SECOND_MIN, BYTES_PER_SECOND_MAX = 128 * KIB, 512 * KIB
"""A pass aims to take half a period, within these bounds. The upper one is 128 pages a second. A page that is not
cached is read twice, so that covers 20 GB a day.
"""
STEP_BYTES, RECORD_BYTES_MIN = 64 * KIB, 256
"""The size of a step. A short record counts as this many bytes, because it costs more CPU time than I/O."""
META, LOG = SESSIONS + 1, SESSIONS + 2
"""A pass reads the tables in the order of their numbers."""


@attrs.define(eq=False, slots=False, kw_only=True)
class Scrub:
    """Schedules the steps of one replica's scrub, until it finds damage."""

    log = Logger()

    _storage: Storage
    _readers: Readers
    _clock: IReactorTime
    _found: Callable[[str], None]
    _flush: Callable[[], None]
    """Requests a flush. A store with few writes would otherwise keep them only in its log, which is not compared."""
    _reached: Callable[[bytes | None], Coroutine[Any, Any, None]]
    """Receives the position in the pairs: empty at the start of a pass, and None at their end. The scrub awaits it."""

    def __attrs_post_init__(self) -> None:
        self.passes = self.read_bytes = 0
        """Counters: completed passes, and the bytes of all steps."""
        self._running: Deferred[None] = succeed(None)
        self._is_idle = False

    def start(self) -> None:
        """Schedule the first pass."""
        self._running = Deferred.fromCoroutine(self._run(FIRST_SECONDS))

    def stop(self) -> None:
        """Start no further step."""
        self._is_idle = False
        self._running.cancel()

    def start_over(self) -> None:
        """Abandon any pass that is running, and begin the next one early."""
        self.stop()
        self._running = Deferred.fromCoroutine(self._run(JOIN_SECONDS))

    def begin_soon(self) -> bool:
        """Begin the next pass early, unless one is running. Return whether it will."""
        if self._is_idle:
            self.start_over()
        return self._is_idle

    async def _run(self, pause_seconds: float) -> None:
        while True:
            try:
                self._is_idle = True
                await deferLater(self._clock, pause_seconds)
                self._is_idle = False
                began = self._clock.seconds()
                await self._read_all()
            except CancelledError, ConnectingCancelledError:
                return
            except Damaged as error:
                if not self._storage.damage:
                    self._found(f"{SCRUBBED}: {error}")
                return
            except Exception as error:
                self.log.error("the scrub has failed, and starts over in a day: {error!r}", error=error)
                pause_seconds = PERIOD_SECONDS
            else:
                self.passes += 1
                pause_seconds = max(0, began + PERIOD_SECONDS - self._clock.seconds())

    async def _read_all(self) -> None:
        self._flush()
        await self._reached(b"")
        await deferLater(self._clock, FLUSH_SECONDS)
        await self._read_state(PAIRS)
        await self._read_state(SESSIONS)
        start: bytes | None = b""
        while start is not None:
            start = await self._step(META, start)
        start = b""
        last_key = index_key(self._storage.last_index)
        while start is not None and start <= last_key:
            start = await self._step(LOG, start)

    async def _read_state(self, table: int) -> None:
        with closing(self._storage.audit(table)) as audit:
            start: bytes | None = b""
            while start is not None:
                start = await self._step(table, start, audit)
            while not audit.is_done:  # Commits have outdated one of its last steps.
                view = await self._open_view()
                await read_on_thread(self._readers, view, partial(view.add_up, audit))

    async def _step(self, table: int, start: bytes, audit: Audit | None = None) -> bytes | None:
        """Check some records, and pause for as long as the budget requires. Return where to go on."""
        view = await self._open_view()
        following, size_bytes = await read_on_thread(
            self._readers, view, partial(check_step, view, table, start, audit)
        )
        self.read_bytes += size_bytes
        if table == PAIRS:
            await self._reached(following)
        count, table_bytes = self._storage.stored_pairs
        wanted = (max(table_bytes, count * RECORD_BYTES_MIN) + table_bytes) / (PERIOD_SECONDS / 2)
        bytes_per_second = min(max(wanted, BYTES_PER_SECOND_MIN), BYTES_PER_SECOND_MAX)
        await deferLater(self._clock, size_bytes / bytes_per_second)
        return following

    async def _open_view(self) -> StoredView:
        while not self._storage.damage:
            with suppress(Busy):
                return self._storage.open_view()
            await deferLater(self._clock, 1)  # until a reader slot is free
        raise Damaged(self._storage.damage)


def check_step(view: StoredView, table: int, start: bytes, audit: Audit | None = None) -> Step:
    """Check some records from `start` on. Return where to go on, or None at the end, and the cost. Raises Damaged."""
    if table in (META, LOG):
        return view.check_on_disk(check_meta_table if table == META else check_log, start, STEP_BYTES)
    records: Any = view.walk(start, None, False) if table == PAIRS else view.rows(start)
    look_up = view.exists if table == PAIRS else lambda key: view.row(key) is not None
    following, size_bytes = None, 0
    with closing(records):
        for key, value in records:
            if not look_up(key):
                raise Damaged(f"a record is not found by its key ({key[:40]!r})")
            size_bytes += max(RECORD_BYTES_MIN, len(key) + len(value))
            if size_bytes >= STEP_BYTES:
                following = key + b"\0"
                break
    size_bytes += view.compare_with_disk(table, start, following)
    if table == PAIRS and not start:
        view.check_bookkeeping()
    if audit is not None and not audit.is_done:
        view.add_up(audit, following)
    return following, size_bytes
