"""Reads a consistent snapshot of a cluster, for a backup or an export.

Each group's leader opens a read view. Once all views are open, the client validates them as a scan does (see
`madkv.client.core.scan`): it asks every group whether its data has changed, and any group that has changed opens a new
view. If no group has changed, all views were current at an instant between the last open and the first validation. They
can then be read sequentially, however long that takes.

Older servers do not report a view's log position. If the cluster includes such a server, each group is read at a
different point in time.
"""

import time
from bisect import bisect_left
from collections.abc import Callable

import attrs

from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.retry import RETRYABLE
from madkv.client.core.router import Router
from madkv.client.core.scan import GroupRead, read_atomically
from madkv.client.io.event_loop import Unreachable
from madkv.errors import MadKVError, ProtocolError
from madkv.host.console import tell
from madkv.limits import BACKUP_IDLE_SECONDS_MAX, KEY_BYTES_MAX
from madkv.model.ranges import RESTORING_PREFIX, KeyRange, Ownership
from madkv.operate.admin_client import AdminClient, at_leader, now
from madkv.operate.backups.backup_file import BackupPoint, Record, gap_in, records_of
from madkv.status.statuses import furthest_of
from madkv.wire import codec
from madkv.wire.boxes import Box, field
from madkv.wire.pending_calls import Caller
from madkv.wire.ttls import WITH_TTLS, take_ttls

ATTEMPTS_MAX = 5
"""The maximum number of attempts. The read restarts whenever a leader fails and its view is lost."""
MOVED = "ranges of keys moved meanwhile: run the command again"
_AFTER_ALL_KEYS = b"\xff" * KEY_BYTES_MAX + b"\0"
_WAITS = field(b"waits", b"True")
_ALL_KEYS = KeyRange()
PAGE_SECONDS_MAX = BACKUP_IDLE_SECONDS_MAX / 2
"""How long a server may take for a page. No other server has the view, so giving up means beginning again."""

Take = Callable[[BackupPoint, list[Record]], object]


class ReadViewLost(MadKVError):
    """A server has discarded its read view, or is unreachable."""


class RemoteView(GroupRead):
    """The read view of one group, held open by its leader."""

    __slots__ = ("_first_key", "_keys", "answer", "holder", "opened_at", "point")

    def __init__(self, group: int, first_key: bytes, keys: KeyRange) -> None:
        """`first_key` is the start of the group's first range, and `keys` is the range to read."""
        self._keys = keys
        self._first_key = first_key
        self.point: BackupPoint
        self.opened_at: float
        self.answer: Box
        """The latest response for this view."""
        self.holder: Caller
        """The connection to the server that holds the view."""
        super().__init__(group, keys.start, keys.end or _AFTER_ALL_KEYS)

    @property
    def begin(self) -> bytes:
        return self._first_key

    def _reading(self) -> tuple[bytes, bytes]:
        fields = _WAITS + WITH_TTLS + field(b"start", self._keys.start)
        return codec.BACKUP, fields if self._keys.end is None else fields + field(b"before", self._keys.end)

    def _take_values(self, answer: Box) -> bool:
        assert self.connection is not None
        self.point, self.answer, self.holder = _point_of(answer), answer, self.connection
        self.opened_at = time.monotonic()
        return True

    def take(self, answer: Box) -> None:
        """Process the response to `request`. If the view is stale, the next request opens a new one."""
        super().take(answer)
        if self._changed:
            self.begin_again()
            self.done = False

    def divided(self, router: Router) -> list[GroupRead]:
        raise MadKVError(MOVED)

    async def open(self, connection: Caller) -> None:
        """Open a new view on this connection."""
        self.begin_again()
        self.connection = connection
        self.take(await connection.call(*self.request()))

    def records(self, page: Box, late_ms: int) -> list[Record]:
        """Return a page's records, with TTLs as of `late_ms` after the view was opened.

        Raises MadKVError if the page shows that a restore is incomplete.
        """
        pairs = codec.decode_pairs(codec.take_answer_blob(page, b"pairs"))
        at = bisect_left(pairs, (RESTORING_PREFIX,))
        if at < len(pairs) and pairs[at][0].startswith(RESTORING_PREFIX):
            raise MadKVError("a restore into this cluster is not complete: `madkv restore --resume` completes it")
        ttls = [ttl_ms and max(1, ttl_ms - late_ms) for ttl_ms in take_ttls(page, len(pairs)) or ()]
        records = records_of(pairs, ttls)
        if records and records[0][0] in self._keys and records[-1][0] in self._keys:
            return records
        return [record for record in records if record[0] in self._keys]  # older servers ignore the range

    async def fetch(self, fields: bytes = b"") -> None:
        """Request the next page, or only keep the view alive if `fields` is _WAITS. Raises ReadViewLost."""
        holder = self.holder
        holder.holds_view = True
        holder.try_seconds = max(holder.try_seconds, PAGE_SECONDS_MAX)
        try:
            self.answer = await holder.call(codec.BACKUP, field(b"cursor", self.answer[b"cursor"]) + fields)
        except (Unreachable, *RETRYABLE) as why:
            raise ReadViewLost(f"s{self.group}: {why}") from None


def _point_of(answer: Box) -> BackupPoint:
    try:
        ownership = Ownership.decode(codec.take_answer_blob(answer, b"ownership"))
    except ValueError as error:
        raise ProtocolError(str(error)) from None
    return BackupPoint(
        codec.take_answer_field(answer, b"group").decode("ascii", "backslashreplace"),
        ownership.ranges,
        codec.take_answer_integer(answer, b"index"),
        codec.take_answer_integer(answer, b"term"),
        now(),
        codec.take_answer_integer(answer, b"token") if b"token" in answer else 0,
        codec.take_answer_integer(answer, b"level") if b"level" in answer else None,
    )


def expected_pairs(admin: AdminClient, keys: KeyRange = _ALL_KEYS) -> int:
    """Estimate how many pairs `read_all` reads. Return 0 if that is unknown, as it is for a part of the keys."""
    cluster = admin.cluster_status
    if keys != _ALL_KEYS or cluster.partition_map is None:
        return 0
    groups = [furthest_of(cluster.statuses, f"s{number}") for number in range(len(cluster.partition_map.replicas))]
    return sum(each["pairs"] for each in groups) if all("pairs" in each for each in groups) else 0


def read_all(admin: AdminClient, begin: Callable[[], object], take: Take, keys: KeyRange = _ALL_KEYS) -> None:
    """Read a range of keys from the groups that own it, except keys attached to leases.

    `take` receives each group's point and records, page by page in key order, and at least one page, which may be
    empty. `begin` is called before each attempt, and must discard earlier output. Raises MadKVError if a group has no
    leader, or if no attempt completes.
    """
    for attempt in range(1, ATTEMPTS_MAX + 1):
        begin()
        try:
            admin.run(lambda calls: _read(calls, take, keys))
            return
        except ReadViewLost as why:
            if attempt == ATTEMPTS_MAX:
                raise MadKVError(f"the partitions cannot be read to the end: {why}") from why
            tell(f"beginning again: {why}")


async def _read(calls: CallsInFlight, take: Take, keys: KeyRange) -> None:
    assert calls.router.map is not None
    driver = calls.driver
    views = [
        RemoteView(group, ranges[0][0], keys)
        for group, ranges in enumerate(calls.router.map.ranges())
        if any(start in keys or keys.start in KeyRange(start, end) for start, end in ranges)
    ]
    kept_alive_at = driver.now()  # The first views are already idle while the others are opened.
    for view in views:  # in a fixed order, so that concurrent backups cannot deadlock
        await at_leader(calls, view.group, view.open)

    def have_positions() -> bool:
        return len(views) == 1 or all(b"position" in view.answer for view in views)

    if have_positions():
        await read_atomically(calls, [*views])
    is_consistent = have_positions()  # an older server may have become leader
    if not is_consistent:
        for view in views:
            await view.holder.abort()  # this also releases the view
    moment = now()
    late_ms = {view: int(1000 * (time.monotonic() - view.opened_at)) for view in views} if is_consistent else {}

    async def handle(view: RemoteView, point: BackupPoint, page: Box) -> None:
        take(point, view.records(page, late_ms.get(view, 0)))

    for number, view in enumerate(views, 1):
        if not is_consistent:
            await at_leader(calls, view.group, view.open)
        point = attrs.evolve(view.point, time=moment) if is_consistent else view.point
        while b"cursor" in view.answer:
            if is_consistent and driver.now() - kept_alive_at > BACKUP_IDLE_SECONDS_MAX / 3:
                await driver.gather([later.fetch(_WAITS) for later in views[number:]])
                kept_alive_at = driver.now()
            # The server reads the next page while this process handles the current one.
            await driver.gather([view.fetch(), handle(view, point, view.answer)])
        await handle(view, point, view.answer)
    unread = set(range(len(calls.router.map.replicas))) - {view.group for view in views}
    others = [KeyRange(*each) for group in unread for each in calls.router.map.ranges()[group]]
    if gap_in([*others, *(each for view in views for each in view.point.ranges)]) is not None:
        raise MadKVError(MOVED)
