"""Reads of many keys as of one point in time, divided among the groups that own the keys: `scan` and `get_many`.

Pure, with few imports for the line client.

Some reads take several answers, which show different moments. Each answer has its position in the log of its group. So
the client first reads everything. Then it asks all groups at once what was changed after their positions, applies that,
and asks again, until no group has news. Between its last news and this last question, no group has changed what was
read. So at the moment before the question, all of it was right.

If other clients write so often that there are always news, the leaders hold their writes back for a moment, as in the
turn of a transaction (`madkv.server.txn.turns`).

Servers of earlier versions send no position. Their pages stay as they are.
"""

from __future__ import annotations

from madkv.errors import MadKVError, ProtocolError, TooOld, WrongPartition
from madkv.limits import READ_KEYS_MAX
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field
from madkv.wire.keys import encode_keys
from madkv.wire.outcomes import ASK_AGAIN, decode_outcomes

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable
    from typing import Any

    from madkv.client.core.groups import Groups
    from madkv.client.core.router import Router
    from madkv.wire.pending_calls import Caller

RESPONSES_MAX = 16
"""After this many answers, the client asks for changes before it reads on. Servers keep a limited number of them."""
ROUNDS_WITHOUT_TURN = 3
"""After this many rounds with news, the leaders hold writes back."""
TOO_OLD = "a server is too old for get_many: upgrade all nodes"


class GroupRead:
    """What a read needs from one group. The calls of all parts are made at the same time."""

    __slots__ = (
        *("_answers", "_before", "_changed", "_first", "_is_read", "_position"),
        *("connection", "done", "group", "has_changes"),
    )

    def __init__(self, group: int, first: bytes, before: bytes) -> None:
        """All keys of this part are in the range from `first` until before `before`."""
        self.group = group
        self._first = first
        self._before = before
        self.done = False
        """Whether the part is known as it was at one moment."""
        self.has_changes = False
        """Whether something was read or has changed since `start_round`."""
        self.connection: Caller | None = None
        """Where the last call was made."""
        self._reset()

    def _reset(self) -> None:
        self._is_read = False
        self._answers = 0  # those that have come since everything was as of one moment
        self._position: bytes | None = None
        self._changed: dict[bytes, bytes | None] = {}  # all changes after the first answer

    @property
    def begin(self) -> bytes:
        """A key of the next call."""
        raise NotImplementedError

    @property
    def pairs(self) -> list[Any]:
        """The keys and values that were read, with all changes that are known."""
        raise NotImplementedError

    @property
    def range(self) -> tuple[bytes, bytes]:
        """The range that has all keys of this part."""
        return self._first, self._before

    def start_round(self) -> None:
        """Ask for news in the next call."""
        self.has_changes = False
        self.done = self._position is None

    @property
    def _needs_changes(self) -> bool:
        return self._position is not None and (self._is_read or self._answers >= RESPONSES_MAX)

    def request(self) -> tuple[bytes, bytes]:
        """Return the command and the fields of the next call."""
        if not self._needs_changes:
            return self._reading()
        from madkv.wire.changes import WatchRange

        return codec.WATCH, WatchRange(self._first, self._before, self._position).request()

    def take(self, answer: Box) -> None:
        """Take the answer to `request`. Raises ProtocolError if it is invalid, and WrongPartition."""
        if self._needs_changes:
            self._take_changes(answer)
            return
        self._is_read = self._take_values(answer)
        if not self._answers:
            self._position = answer.get(b"position")
        self._answers += 1
        self.has_changes = True
        self.done = self._is_read and (self._answers == 1 or self._position is None)

    def _take_changes(self, answer: Box) -> None:
        from madkv.wire.changes import decode_changes

        if b"fresh" in answer:  # the server does not have all changes, or owns other keys now
            self.begin_again()
            return
        entries = decode_changes(codec.take_answer_blob(answer, b"changes"))
        self._position = codec.take_answer_field(answer, b"position")
        for _, changed in entries:
            news = self._own(changed)
            self._changed.update(news)
            self.has_changes = self.has_changes or bool(news)
        if b"more" not in answer:
            self._answers, self.done = 1, self._is_read

    def begin_again(self) -> None:
        """Read everything again."""
        self._reset()

    def restart(self) -> None:
        """Drop what cannot be continued on another connection."""

    def refused(self) -> None:
        """Note that the group does not own `begin`, and perhaps other keys."""
        if self._needs_changes:
            self.begin_again()

    def divided(self, router: Router) -> list[GroupRead]:
        """Return parts for the present owners of what the group has refused, and before them this part for the rest."""
        raise NotImplementedError

    def _reading(self) -> tuple[bytes, bytes]:
        """Return a call that reads further values."""
        raise NotImplementedError

    def _take_values(self, answer: Box) -> bool:
        """Add the values in an answer. Return whether they were the last ones."""
        raise NotImplementedError

    def _own(self, changed: list[tuple[bytes, bytes | None]]) -> list[tuple[bytes, bytes | None]]:
        """Return the changes that concern this part."""
        return changed


class RangeRead(GroupRead):
    """The part of a scan that one group answers, from `begin` until before `before`, or to `end` if `before` is None.

    The answer comes in pages. A group can own fewer or more keys than the map says. If it owns fewer, the next request
    asks it for the rest, and the group refuses it with the epoch of its map. If it owns more, its answers for further
    keys are dropped, because another piece covers them.
    """

    __slots__ = ("_begin", "_cursor", "_end", "_kept", "_limit", "_pairs")

    def __init__(self, group: int, begin: bytes, before: bytes | None, end: bytes) -> None:
        self._begin = begin
        self._limit = before
        self._end = end
        self._pairs: list[codec.Pair] = []
        self._kept = 0  # pairs before `begin`
        self._cursor: bytes | None = None
        super().__init__(group, begin, end + b"\0" if before is None else before)

    @property
    def begin(self) -> bytes:
        """The first key of the range that is being read. Pages of this range may have arrived already."""
        return self._begin

    @property
    def pairs(self) -> list[codec.Pair]:
        if not self._changed:
            return self._pairs
        pairs = {**dict(self._pairs), **self._changed}
        return sorted([(key, value) for key, value in pairs.items() if value is not None])

    def _reading(self) -> tuple[bytes, bytes]:
        fields = field(b"start", self._begin) + field(b"end", self._end)
        return codec.SCAN, fields if self._cursor is None else fields + field(b"cursor", self._cursor)

    def _take_values(self, answer: Box) -> bool:
        page, cursor = codec.take_page(answer)
        limit, until = self._limit, answer.get(b"until")
        if limit is not None and page and page[-1][0] >= limit:
            self._pairs += [pair for pair in page if pair[0] < limit]
            return True
        self._pairs += page
        self._cursor = cursor
        if cursor is not None:
            return False
        if until is None or until > self._end or (limit is not None and until >= limit):
            return True
        if until <= self._begin:
            self.restart()
            raise ProtocolError("the answer to a scan ends before it begins")
        self._begin = until
        self._kept = len(self._pairs)
        return False

    def restart(self) -> None:
        """Drop the pages from `begin` on, to read them again."""
        del self._pairs[self._kept :]
        self._cursor = None
        if self._begin == self._first:
            self._reset()

    def begin_again(self) -> None:
        self._begin, self._kept = self._first, 0
        self.restart()

    def refused(self) -> None:
        super().refused()
        self.restart()  # the group may still own a part of it, and other groups the rest

    def divided(self, router: Router) -> list[GroupRead]:
        rest = [RangeRead(*piece, self._end) for piece in router.subranges(self._begin, self._limit, self._end)]
        if self._begin == self._first:
            return [*rest]
        self._before = self._limit = self._begin
        self._changed = {key: value for key, value in self._changed.items() if key < self._begin}
        self._is_read = self.done = True
        return [self, *rest]


class KeysRead(GroupRead):
    """The keys of `get_many` that one group owns."""

    __slots__ = ("_all", "_left", "_values")

    def __init__(self, group: int, keys: list[bytes]) -> None:
        self._all = self._left = keys
        self._values: dict[bytes, bytes | None] = {}
        super().__init__(group, min(keys), max(keys) + b"\0")

    @property
    def begin(self) -> bytes:
        return (self._left or self._all)[0]

    @property
    def pairs(self) -> list[tuple[bytes, bytes | None]]:
        return [*{**self._values, **self._changed}.items()]

    def _reading(self) -> tuple[bytes, bytes]:
        keys = blob(b"keys", encode_keys(self._left[:READ_KEYS_MAX]))
        return codec.READ, keys + field(b"positioned", b"True")

    def _take_values(self, answer: Box) -> bool:
        if b"position" not in answer:
            raise TooOld(TOO_OLD)
        asked, rest = self._left[:READ_KEYS_MAX], self._left[READ_KEYS_MAX:]
        outcomes = decode_outcomes(codec.take_answer_blob(answer, b"outcomes"), len(asked))
        for at, outcome in enumerate(outcomes):
            if isinstance(outcome, MadKVError):
                self._left = self._left[at:] + self._left[:at]
                raise outcome
        answered: dict[bytes, Any] = {
            key: each for key, each in zip(asked, outcomes, strict=True) if each is not ASK_AGAIN
        }
        self._values.update(answered)
        self._left = [key for key in asked if key not in answered] + rest
        return not self._left

    def begin_again(self) -> None:
        super().begin_again()
        self._left = self._all
        self._values = {}

    def divided(self, router: Router) -> list[GroupRead]:
        rest = keys_by_group(router, self._left)
        if not self._values:
            return rest
        self._all, self._left = [*self._values], []
        self._first, self._before = min(self._all), max(self._all) + b"\0"
        self._is_read = self.done = True
        return [self, *rest]

    def _own(self, changed: list[tuple[bytes, bytes | None]]) -> list[tuple[bytes, bytes | None]]:
        return [change for change in changed if change[0] in self._values]


def keys_by_group(router: Router, keys: Iterable[bytes]) -> list[GroupRead]:
    """Return the parts of a `get_many`."""
    owned: dict[int, list[bytes]] = {}
    for key in keys:
        owned.setdefault(router.group_of(key), []).append(key)
    return [KeysRead(group, each) for group, each in owned.items()]


async def read_atomically(groups: Groups, parts: list[GroupRead]) -> list[GroupRead]:
    """Make the calls of all parts until they show the same point in time. Return the parts, which may be others."""
    parts = await _read_all(groups, parts)
    turns: Turns | None = None
    rounds = 0
    try:
        while len(parts) > 1:
            for part in parts:
                part.start_round()
            parts = await _read_all(groups, parts)
            if not any(part.has_changes for part in parts):
                break
            rounds += 1
            if not rounds % ROUNDS_WITHOUT_TURN:
                from madkv.client.core.turns import Turns

                turns = turns or Turns(groups)
                whole = min([part.range[0] for part in parts]), max([part.range[1] for part in parts])
                keys = {part.group: part.begin or b"\0" for part in parts}
                for _, key in sorted(keys.items()):  # as transactions do: otherwise the two could wait for each other
                    await turns.values([key], [whole])
    finally:
        if turns is not None:
            turns.release()
    return parts


async def _read_all(groups: Groups, parts: list[GroupRead]) -> list[GroupRead]:
    if len(parts) == 1:
        return await _read(groups, parts[0])
    return [part for found in await groups.driver.gather([_read(groups, each) for each in parts]) for part in found]


async def _read(groups: Groups, part: GroupRead) -> list[GroupRead]:
    """Make the calls of a part until it is done. Return it, and further ones if other groups own some of its keys."""

    async def attempt(connection: Caller) -> None:
        if groups.router.is_single:
            part.restart()  # a cursor is valid once, on the connection that it came from
        try:
            part.connection = connection
            while not part.done:
                part.take(await connection.call(*part.request()))
        except WrongPartition:
            part.refused()
            raise

    if part.done:
        return [part]
    try:
        await groups.with_retries(part.group, lambda: part.begin, attempt)
        return [part]
    except WrongPartition:
        return await _read_all(groups, part.divided(groups.router))
