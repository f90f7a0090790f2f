"""The pairs of the row `life`: their offline fill, the client that overwrites them, and the checks of the backup."""

import random
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from twisted.internet import task
from twisted.internet.defer import Deferred

from madkv.errors import Abandoned, MadKVError
from madkv.operate.backups.backup_file import Record
from madkv.operate.compact import open_store
from madkv.storage.batch import Batch
from madkv.storage.meta_table import MetaTable
from madkv.storage.records import seal
from madkv.storage.snapshot import PAIRS, SESSIONS
from madkv.storage.sums import Sum, summand
from madkv.storage.tables import Tables
from tools.bench.conditions.load import Calls, Load
from tools.bench.pipelined import IncorrectResponse

VALUE_BYTES = 3900
"""Each value nearly fills one page, so a file is hardly larger than its pairs."""
VERSION_BYTES = 8
NOISE = random.Random(0).randbytes(VALUE_BYTES)
"""Neither backups nor snapshots are compressed, so all values may share this."""
SHORT_TTL_SECONDS = 20
LONG_TTL_SECONDS = 7 * 86400
COMMIT_PAIRS = 20_000


def key_of(number: int) -> bytes:
    """Return a key. Keys sort as their numbers do."""
    return b"k/%010d" % number


def value_of(key: bytes, version: int) -> bytes:
    """Return a value. The fill has version 0, and the client's writes count from 1."""
    return (version.to_bytes(VERSION_BYTES) + key + NOISE)[:VALUE_BYTES]


def ttl_of(version: int) -> int | None:
    """Return a write's TTL in seconds. A tenth have one, and half of those expire during the run."""
    return {1: SHORT_TTL_SECONDS, 11: LONG_TTL_SECONDS}.get(version % 20)


def fill_partition(nodes: Sequence[Path], numbers: range) -> None:
    """Write pairs into a partition's stopped replicas, which have no other keys. The order scatters the pages."""
    shuffled = random.Random(0).sample(numbers, len(numbers))
    with ExitStack() as stack:
        stores = [stack.enter_context(closing(open_store(node))) for node in nodes]
        # The log lacks these pairs, so a joiner must get a snapshot instead.
        compaction = Batch(compact_to=min(store.applied_index for store in stores))
        for store in stores:
            store.write(compaction)
            store.written(compaction)
            store.trim_log(0)
            store.release_reader()
        total = 0
        for first in range(0, len(shuffled), COMMIT_PAIRS):
            keys = map(key_of, shuffled[first : first + COMMIT_PAIRS])
            records = [(key, seal(key, value_of(key, 0))) for key in keys]
            total += sum(summand(record) for _, record in records)
            for node, store in zip(nodes, stores, strict=True):
                tables = Tables(store.file, create=False)
                with store.file.commit() as txn:
                    generation = MetaTable(store.file.environment, tables.meta, node).meta(txn).generation
                    txn.cursor(tables.states[generation][PAIRS]).putmulti(records)
                    tables.sums[generation][PAIRS].put(txn, Sum(0, is_complete=True, total=total))
                    rows_total = sum(summand(row) for _, row in txn.cursor(tables.states[generation][SESSIONS]))
                    tables.sums[generation][SESSIONS].put(txn, Sum(0, is_complete=True, total=rows_total))


class History:
    """The client's writes to a store that was filled with this many pairs."""

    def __init__(self, pairs: int) -> None:
        self.pairs = pairs
        self.sent: dict[int, bytes] = {}
        """The key of each version."""
        self.acknowledged: set[bytes] = set()

    def check_backup(self, records: Iterable[Record], overwritten: set[bytes]) -> None:
        """Raise IncorrectResponse unless each key has a value that was written to it, or may have expired.

        The keys in `overwritten` had an acknowledged write before the backup began.
        """
        expiring = {key for version, key in self.sent.items() if ttl_of(version) == SHORT_TTL_SECONDS}
        remaining = iter(records)
        record = next(remaining, None)
        for key in map(key_of, range(self.pairs)):
            if record is None or record[0] != key:
                if key not in expiring:
                    raise IncorrectResponse(f"the backup lacks {key!r}")
                continue
            _, value, ttl_ms = record
            version = int.from_bytes(value[:VERSION_BYTES])
            is_possible = self.sent.get(version) == key if version else key not in overwritten
            if not is_possible or value != value_of(key, version) or bool(ttl_ms) != bool(ttl_of(version)):
                raise IncorrectResponse(f"the backup has a wrong value or TTL for {key!r}")
            record = next(remaining, None)
        if record is not None:
            raise IncorrectResponse(f"the backup has {record[0]!r}, which was never written")


def compare_restored(records: Iterable[Record], restored: Iterable[tuple[bytes, bytes]]) -> int:
    """Return the number of restored pairs. Raises IncorrectResponse if they differ from the backup's unexpired ones."""
    remaining = iter(restored)
    pair = next(remaining, None)
    count = 0
    for key, value, ttl_ms in records:
        if pair == (key, value):
            count += 1
            pair = next(remaining, None)
        elif not 0 < ttl_ms <= 2000 * SHORT_TTL_SECONDS:  # Twice the TTL allows for a deadline that runs late.
            raise IncorrectResponse(f"the restored store differs from the backup at or before {key!r}")
    if pair is not None:
        raise IncorrectResponse(f"the restored store differs from the backup at {pair[0]!r}")
    return count


class RecordedLoad(Load):
    """Puts on random keys, which are added to a history. A Put that is refused counts as failed."""

    def __init__(self, reactor: Any, address: str, rate: int, history: History) -> None:
        super().__init__(reactor, False, address, Calls(rate), history.pairs)
        self._history = history
        self.errors: set[str] = set()

    def close(self) -> Deferred[None]:
        """Fail the calls in flight."""
        closed: Deferred[None] = self._client.close()
        return closed

    async def _call(self) -> None:
        key = key_of(self._random.randrange(self._pairs))
        version = len(self._history.sent) + 1
        self._history.sent[version] = key
        try:
            await self._client.put(key, value_of(key, version), ttl_of(version))
        except MadKVError as error:
            if not isinstance(error, Abandoned):  # Such a call counts as unfinished.
                self._failed += 1
                self.errors.add(type(error).__name__)
            # A closed client fails each call at once, so a backlog would overflow the stack.
            await task.deferLater(self._reactor, 0)
        else:
            self._history.acknowledged.add(key)
