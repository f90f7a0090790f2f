"""The commands that page through a database. They are not atomic, and each page has its own timeout."""

import secrets
from collections.abc import AsyncIterator
from itertools import count

from twisted.internet.defer import Deferred

from madkv.gateway.commands.keys import Glob
from madkv.gateway.commands.session import is_flush_mode
from madkv.gateway.commands.table import SYNTAX_ERROR, Kind, command
from madkv.gateway.execute import Executor
from madkv.gateway.limits import CURSORS_MAX
from madkv.gateway.names import RESERVED, range_prefix, unpack
from madkv.gateway.numbers import integer
from madkv.gateway.polls import Polls
from madkv.gateway.resp import Error, Reply, check_reply_size
from madkv.gateway.store_access import names_of
from madkv.gateway.values import type_of
from madkv.gateway.view import Session
from madkv.limits import KEY_BYTES_MAX
from madkv.wire.pages import BOUND_BYTES_MAX, PageRange

PAGE_PAIRS = 1000
PAGE_REQUESTS = 16
"""The number of requests to the store after which a page ends early. Large values make its responses short."""
SCAN_COUNT = 100
"""The default of COUNT. That of Redis, 10, would need many more round trips and cursors."""

Page = list[tuple[bytes, bytes]]


class Keyspace:
    """Reads pages of keys, and remembers where the latest SCANs stopped."""

    def __init__(self, executor: Executor) -> None:
        self.executor = executor
        self.polls = Polls(executor)
        # Both are oldest first. Used cursors are kept, because a client may send a SCAN again. They are kept apart, so
        # that the many steps of one iteration do not displace the cursor that a slower one has yet to use.
        self._unused_cursors: dict[int, bytes] = {}
        self._used_cursors: dict[int, bytes] = {}
        # Clients take a cursor for a number, and JavaScript's are exact below 2**53. The random start keeps a restarted
        # gateway from mistaking an old cursor for one of its own.
        self._numbers = count(1 + secrets.randbelow(2**52))

    def new_cursor(self, key: bytes) -> int:
        """Return a cursor that resumes at this Redis key."""
        _remember(self._unused_cursors, number := next(self._numbers), key)
        return number

    def key_at(self, cursor: bytes) -> bytes:
        """Return the Redis key at which a cursor resumes. Raises Error."""
        number = int(cursor) if cursor.isdigit() and len(cursor) <= 20 else -1
        if number in self._unused_cursors:
            _remember(self._used_cursors, number, self._unused_cursors.pop(number))
        if number and number not in self._used_cursors:
            raise Error("ERR invalid cursor")
        return self._used_cursors.get(number, b"")

    def page(
        self, prefix: bytes, start: bytes, pairs_max: int = PAGE_PAIRS, with_values: bool = False
    ) -> Deferred[tuple[Page, bytes | None]]:
        """Return some pairs with this prefix, from `start` on, and the next key if there is one.

        The values may be empty, unless `with_values` is true.
        """
        start, end = max(prefix, start[:KEY_BYTES_MAX]), prefix.ljust(KEY_BYTES_MAX, b"\xff")

        async def read() -> tuple[Page, bytes | None]:
            page: Page = []
            rest: PageRange | None = PageRange(start, end + b"\0", limit=pairs_max + 1, keys_only=not with_values)
            requests = 0
            while rest is not None and not rest.is_empty:
                pairs, rest = await self.executor.store._current_calls().page(rest)
                page += pairs
                requests += 1
                if len(page) > pairs_max or (requests >= PAGE_REQUESTS and len(page) > 1):
                    return page[:-1], page[-1][0]
            return page, None

        return self.executor.limit(Deferred.fromCoroutine(read()))

    async def pages(self, prefix: bytes, begin: bytes = b"") -> AsyncIterator[list[bytes]]:
        """Yield the store's keys for a database, in pages that are not empty. See `range_prefix` for `begin`."""
        start: bytes | None = prefix
        while start is not None:
            page, start = await self.page(range_prefix(prefix, begin), start)
            if keys := [key for key, _ in page if not key.startswith(RESERVED, len(prefix))]:
                yield keys

    async def redis_keys(self, prefix: bytes, keys: list[bytes]) -> list[bytes]:
        """Return the Redis keys for these keys of the store."""
        names = await names_of(lambda some: self.executor.limit(self.executor.store.get_many(some)), keys)
        return [name[len(prefix) :] for name in names.values() if not name.startswith(RESERVED, len(prefix))]


def _remember(cursors: dict[int, bytes], number: int, key: bytes) -> None:
    cursors[number] = key
    if len(cursors) > CURSORS_MAX:
        del cursors[next(iter(cursors))]


@command("scan", -2, Kind.KEYSPACE)
async def scan(keyspace: Keyspace, session: Session, cursor: bytes, *words: bytes) -> Reply:
    start, prefix = keyspace.key_at(cursor), session.prefix
    pattern, pairs_max, wanted_type = b"*", SCAN_COUNT, None
    for at in range(0, len(words), 2):
        option = words[at].lower() if at + 1 < len(words) else None
        if option == b"match":
            pattern = words[at + 1]
        elif option == b"type":
            wanted_type = words[at + 1].lower()
        elif option != b"count" or (pairs_max := integer(words[at + 1])) < 1:
            raise Error(SYNTAX_ERROR)
    glob = Glob(pattern)
    pairs_max, with_values = min(pairs_max, PAGE_PAIRS), wanted_type is not None
    page, following = await keyspace.page(range_prefix(prefix, glob.start), prefix + start, pairs_max, with_values)
    wanted = [key for key, value in page if wanted_type is None or type_of(unpack(key, value)[1]) == wanted_type]
    found = await keyspace.redis_keys(prefix, wanted)
    number = 0 if following is None else keyspace.new_cursor(following[len(prefix) :])
    return [b"%d" % number, list(filter(glob.matches, found))]


async def keys(keyspace: Keyspace, session: Session, pattern: bytes) -> Reply:
    """Implement a lone KEYS, which must work in a database that is too large for a transaction to read."""
    glob, found, size_bytes = Glob(pattern), [], 0
    async for page in keyspace.pages(session.prefix, glob.start):
        matches = list(filter(glob.matches, await keyspace.redis_keys(session.prefix, page)))
        found += matches
        check_reply_size(size_bytes := size_bytes + sum(map(len, matches)))
    return found


@command("dbsize", 1, Kind.KEYSPACE)
async def dbsize(keyspace: Keyspace, session: Session) -> Reply:
    executor, prefix = keyspace.executor, session.prefix
    reserved, last = prefix + RESERVED, b"\xff" * BOUND_BYTES_MAX
    total = 0
    for start, before in (prefix, reserved), (reserved + last, prefix + last):
        rest: PageRange | None = PageRange(start[:BOUND_BYTES_MAX], before[:BOUND_BYTES_MAX], keys_only=True)
        while rest is not None and not rest.is_empty:
            found, rest = await executor.limit(Deferred.fromCoroutine(executor.store._current_calls().count_page(rest)))
            total += found
    return total


@command("flushdb", -1, Kind.KEYSPACE)
async def flushdb(keyspace: Keyspace, session: Session, *words: bytes) -> Reply:
    return await _flush(keyspace, (session.prefix,), words)


@command("flushall", -1, Kind.KEYSPACE)
async def flushall(keyspace: Keyspace, session: Session, *words: bytes) -> Reply:
    return await _flush(keyspace, session.prefixes, words)


async def _flush(keyspace: Keyspace, prefixes: tuple[bytes, ...], words: tuple[bytes, ...]) -> Reply:
    if not is_flush_mode(words):
        raise Error(SYNTAX_ERROR)
    executor = keyspace.executor
    for prefix in prefixes:
        async for page in keyspace.pages(prefix):
            await executor.limit(executor.store.delete_range(page[0], page[-1]))
    return "OK"
