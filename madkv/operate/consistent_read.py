"""Reads all pairs of a cluster as of one moment, for a backup.

The leader of each group keeps a *cut*: its pairs as they are at the moment of the call. When all cuts are there, the
client asks all groups what was changed after them, as a scan does (`madkv.client.core.scan`). A group with changes
makes a new cut. Otherwise all cuts were right at the moment between the last of them and the first of these questions.
Then they can be read one after the other, however long that takes.

Servers of earlier versions do not say where in the log a cut is. While there are some, each group is read as of a
moment of its own.
"""

from collections.abc import Callable

import attrs

from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.retry import RETRYABLE
from madkv.client.core.router import Router
from madkv.client.core.scan import GroupRead, read_atomically
from madkv.client.io.event_loop import Unreachable
from madkv.console import tell
from madkv.errors import MadKVError, ProtocolError
from madkv.limits import BACKUP_IDLE_SECONDS_MAX, KEY_BYTES_MAX
from madkv.operate.backup_file import BackupPoint, BackupWriter
from madkv.operate.groups import Groups, at_leader, now
from madkv.ranges import Ownership
from madkv.wire import codec
from madkv.wire.boxes import Box, field
from madkv.wire.codec import Pair
from madkv.wire.pending_calls import Caller

BEGINNINGS_MAX = 5
"""How often the reading may start. It starts again when a cut is lost with its leader."""
MOVED = "ranges of keys moved meanwhile: make the backup again"
_BEHIND_ALL_KEYS = b"\xff" * KEY_BYTES_MAX + b"\0"
_WAITS = field(b"waits", b"True")


class CutLost(MadKVError):
    """A server does not have its cut any more, or cannot be reached."""


class Cut(GroupRead):
    """The pairs of one group, which its leader keeps as of one moment."""

    __slots__ = ("_first_key", "answer", "holder", "point")

    def __init__(self, group: int, first_key: bytes) -> None:
        """`first_key` is that of the group's first range."""
        self._first_key = first_key
        self.point: BackupPoint
        self.answer: Box
        """The last answer about the cut."""
        self.holder: Caller
        """The connection to the server that has the cut."""
        super().__init__(group, b"", _BEHIND_ALL_KEYS)

    @property
    def begin(self) -> bytes:
        return self._first_key

    def _reading(self) -> tuple[bytes, bytes]:
        return codec.BACKUP, _WAITS

    def _take_values(self, answer: Box) -> bool:
        assert self.connection is not None
        self.point, self.answer, self.holder = _point_of(answer), answer, self.connection
        return True

    def take(self, answer: Box) -> None:
        """Take the answer to `request`. If anything was changed after the cut, the next request makes a new one."""
        super().take(answer)
        if self._changed:
            self.begin_again()
            self.done = False

    def divided(self, router: Router) -> list[GroupRead]:
        raise MadKVError(MOVED)

    async def make(self, connection: Caller) -> None:
        """Make a new cut on this connection."""
        self.begin_again()
        self.connection = connection
        self.take(await connection.call(*self.request()))

    async def go_on(self, fields: bytes = b"") -> None:
        """Ask for the next page, or with _WAITS, let the server keep the cut for later. Raises CutLost."""
        try:
            self.answer = await self.holder.call(codec.BACKUP, field(b"cursor", self.answer[b"cursor"]) + fields)
        except (Unreachable, *RETRYABLE) as why:
            raise CutLost(f"s{self.group}: {why}") from None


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
    )


def read_all(
    groups: Groups, writer: BackupWriter, begin: Callable[[], object], take: Callable[[list[Pair]], object]
) -> None:
    """Write all groups to a backup: `take` gets the pairs of one after the other, page by page, in key order.

    Call `begin` first, and again each time that everything before is void. Raises MadKVError if a group has no leader,
    or if they cannot be read to the end.
    """
    for beginning in range(1, BEGINNINGS_MAX + 1):
        begin()
        try:
            groups.run(lambda calls: _read(calls, writer, take))
            return
        except CutLost as why:
            if beginning == BEGINNINGS_MAX:
                raise MadKVError(f"the partitions cannot be read to the end: {why}") from why
            tell(f"beginning again: {why}")


async def _read(calls: CallsInFlight, writer: BackupWriter, take: Callable[[list[Pair]], object]) -> None:
    assert calls.router.map is not None
    driver = calls.driver
    cuts = [Cut(group, ranges[0][0]) for group, ranges in enumerate(calls.router.map.ranges())]
    for cut in cuts:  # in this order, so that several backups do not wait for each other
        await at_leader(calls, cut.group, cut.make)

    def have_positions() -> bool:
        return len(cuts) == 1 or all(b"position" in cut.answer for cut in cuts)

    if have_positions():
        await read_atomically(calls, [*cuts])
    is_together = have_positions()  # an older server may lead by now
    if not is_together:
        for cut in cuts:
            await cut.holder.abort()  # which also ends the cut
    moment, stayed = now(), driver.now()
    for number, cut in enumerate(cuts, 1):
        if not is_together:
            await at_leader(calls, cut.group, cut.make)
        writer.begin_group(attrs.evolve(cut.point, time=moment) if is_together else cut.point)
        while True:
            take(codec.decode_pairs(codec.take_answer_blob(cut.answer, b"pairs")))
            if b"cursor" not in cut.answer:
                break
            if is_together and driver.now() - stayed > BACKUP_IDLE_SECONDS_MAX / 3:
                await driver.gather([later.go_on(_WAITS) for later in cuts[number:]])
                stayed = driver.now()
            await cut.go_on()
        writer.end_group()
