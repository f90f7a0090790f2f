"""Writes many records to a store, for a restore or an import, and checks beforehand that the store can take them."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator

import attrs

from madkv.addresses import parse_addresses, show_address
from madkv.arguments import check_key, check_value
from madkv.client.aio import AsyncClient
from madkv.errors import ClusterUnreachable, InvalidArgument, OutcomeUnknown, Rejected, WriteTimedOut
from madkv.levels import LEASE_LIMITS
from madkv.limits import (
    EXPIRY_SECONDS_MAX,
    LEASE_SECONDS_MIN,
    LEVEL_4_EXPIRY_SECONDS_MAX,
    SCAN_PAGE_BYTES,
    VALUE_BYTES_MAX,
)
from madkv.operate.backup_file import Record
from madkv.partitions import PartitionMap, group_name
from madkv.status.health import furthest_of
from madkv.status.query import Status, ask_status
from madkv.status.survey import survey_cluster
from madkv.wire.writes import EXPIRE, PUT_FOR, level_of

BATCH_RECORDS_MAX = 1000
CONCURRENT_BATCHES = 4
"""The number of batches in flight, which amounts to a few thousand calls and a few MiB."""


class Precheck:
    """Finds the first record that a store would refuse, before anything is written."""

    def __init__(self, address: str, *, is_empty: bool = False) -> None:
        """`address` is any that a client takes. The store is queried only when a record has a TTL.

        The records are assumed to be new keys. With `is_empty`, they are assumed to be the store's only keys.
        """
        self._address = address
        self._is_empty = is_empty
        self._map: PartitionMap | None = None
        self._statuses: list[Status] = []
        self._expiring: Counter[int] = Counter()

    def add(self, key: bytes, value: bytes, ttl_ms: int) -> None:
        """Check one more record. Raises InvalidArgument, Rejected and ClusterUnreachable."""
        check_key(key)
        check_value(value)
        if not ttl_ms:
            return
        if not 0 < ttl_ms <= 1000 * EXPIRY_SECONDS_MAX:
            raise InvalidArgument(f"a TTL is at most {EXPIRY_SECONDS_MAX:,} s; this one is {ttl_ms // 1000:,} s")
        if not self._statuses:
            self._query()
        partition = 0 if self._map is None else self._map.partition_of(key)
        status = self._statuses[partition]
        level = status.get("level", 1)
        # Level 4 counts the 8 bytes of a TTL as part of the value.
        fits_level_4 = ttl_ms <= 1000 * LEVEL_4_EXPIRY_SECONDS_MAX and len(value) + 8 <= VALUE_BYTES_MAX
        if level < (needed := level_of(PUT_FOR if fits_level_4 else EXPIRE)):
            raise Rejected(
                f"the TTL of {key[:40]!r} needs format level {needed}, and {group_name(partition)} is at level "
                f"{level}: upgrade all nodes, and run `madkv finish-upgrade`"
            )
        self._expiring[partition] += 1
        keys_max = status.get("expiring_keys_max", LEASE_LIMITS.expiring_keys_max)
        existing = 0 if self._is_empty else status.get("expiring_keys", 0)
        if existing + self._expiring[partition] > keys_max:
            has = f", and has {existing:,} already" if existing else ""
            raise Rejected(
                f"too many keys with a TTL: {group_name(partition)} takes {keys_max:,} at format level {level}{has}"
            )

    def _query(self) -> None:
        try:
            cluster = survey_cluster(self._address, require_all=False)
        except InvalidArgument:
            status = ask_status(show_address(parse_addresses(self._address)[0]))
            if isinstance(status, str) or "cluster" in status:
                raise
            # This is a server without managers. Older ones report no level.
            self._statuses = [{"level": level_of(PUT_FOR), **status}]
            return
        self._map = cluster.partition_map
        groups = [] if self._map is None else map(group_name, range(len(self._map.replicas)))
        statuses = [furthest_of(cluster.statuses, group) for group in groups]
        if not (statuses and all(statuses)):
            raise ClusterUnreachable("; ".join(cluster.ailments))
        self._statuses = statuses


@attrs.define
class Count:
    """What has been written."""

    pairs: int = 0
    data_bytes: int = 0
    found: int = 0
    """The number of pairs whose key already existed."""


async def _proceed() -> None:
    pass


async def write_all(
    client: AsyncClient,
    records: Iterable[Record],
    written: Callable[[int], object],
    *,
    timeout: float | None = None,
    guard: Callable[[], Awaitable[object]] = _proceed,
) -> Count:
    """Put all records, in any order. Each is taken from the iterable just before it is sent.

    A TTL below the minimum is raised to it. `written` is called after each batch with the number of pairs so far.
    `guard` is awaited before each batch and each retry, and may raise to stop the writes. Raises WriteTimedOut if a
    batch takes more than `timeout` seconds, and the errors of `put`.
    """
    count, remaining = Count(), iter(records)

    async def put(key: bytes, value: bytes, ttl_ms: int) -> bool:
        while True:
            try:
                return await client.put(key, value, max(LEASE_SECONDS_MIN, ttl_ms / 1000) if ttl_ms else None)
            except OutcomeUnknown:  # the session has expired, so a long time has passed
                await guard()

    async def put_batches() -> None:
        while True:
            await guard()
            batch = _next_batch(remaining)
            if not batch:
                return
            async with asyncio.timeout(timeout):
                found = await asyncio.gather(*(put(*record) for record in batch))
            count.found += sum(found)
            count.pairs += len(batch)
            count.data_bytes += sum([len(key) + len(value) for key, value, _ in batch])
            written(count.pairs)

    tasks = [asyncio.create_task(put_batches()) for _ in range(CONCURRENT_BATCHES)]
    try:
        await asyncio.gather(*tasks)
    except TimeoutError:
        raise WriteTimedOut(f"no answer within {timeout:g} s") from None
    finally:
        for task in tasks:
            task.cancel()
    return count


def _next_batch(records: Iterator[Record]) -> list[Record]:
    batch, size_bytes = [], 0
    for record in records:
        batch.append(record)
        size_bytes += len(record[0]) + len(record[1])
        if len(batch) == BATCH_RECORDS_MAX or size_bytes >= SCAN_PAGE_BYTES:
            break
    return batch
