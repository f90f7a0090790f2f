"""Proposes the key at which to split a partition so that its calls are halved, from the percentiles of a sample."""

from collections import Counter
from collections.abc import Sequence

from madkv.client.coordination.locks import TICKET_PATTERN
from madkv.client.coordination.semaphores import SUFFIX
from madkv.client.core.inflight import CallsInFlight
from madkv.operate.admin_client import AdminClient
from madkv.operate.halving import Halver
from madkv.operate.queries import ask_leader
from madkv.wire import codec
from madkv.wire.pages import PageRange
from madkv.wire.ttls import LEASED, take_ttls

SHARE_MIN = 1 / 5
"""A split is worth proposing only if each side gets this share of the calls."""


def hot_key(percentiles: Sequence[bytes]) -> tuple[bytes, float] | None:
    """Return the key that has most of the calls, and its share; None if there is none."""
    ((key, count),) = Counter(percentiles).most_common(1)
    return (key, count / len(percentiles)) if 2 * count > len(percentiles) else None


def candidates(percentiles: Sequence[bytes]) -> list[tuple[bytes, float]]:
    """Return the keys that divide the calls, best first, each with the share that would move. No I/O."""
    # A semaphore's entries may be gone by now. But each of its clients has read the queue, starting at entry 0.
    semaphores = {key.removesuffix(SUFFIX % 0) + b"/" for key in percentiles if key.endswith(SUFFIX % 0)}
    # Inside a work queue, a split would make each call a two-phase commit.
    queues = _prefixes_of(b"/body/", percentiles) & _prefixes_of(b"/ready/", percentiles)
    indivisible = sorted(semaphores | queues)
    keys = [TICKET_PATTERN.split(key)[0] for key in percentiles]  # A lock without its tickets would not be fair.
    calls = Counter(next(filter(key.startswith, indivisible), key) for key in keys)
    halver = Halver()
    for key, count in sorted(calls.items()):
        halver.add(key, count, is_leased=False)
    shares = [(each.key, 1 - each.bytes_before / each.total_bytes) for each in halver.proposals()]
    return [(key, share) for key, share in shares if SHARE_MIN <= share <= 1 - SHARE_MIN]


def _prefixes_of(part: bytes, keys: Sequence[bytes]) -> set[bytes]:
    return {key.rpartition(part)[0] + b"/" for key in keys if part in key}


def propose_by_load(admin: AdminClient, partition: int, percentiles: Sequence[bytes]) -> tuple[bytes, float] | None:
    """Return the best candidate that is not between two keys with leases, if there is one. Raises MadKVError."""

    async def choose(calls: CallsInFlight) -> tuple[bytes, float] | None:
        for key, share in candidates(percentiles):
            # A partition may own several ranges. A key in a gap would split another one, so skip the gap.
            ranges = [(start, end) for start, end in admin.map.ranges()[partition] if end is None or key < end]
            if not ranges:
                continue
            start, end = ranges[0]
            first = max(key, start)
            follows_lease = await _begins_with_lease(calls, PageRange(start, first, reverse=True, limit=1))
            if not follows_lease or not await _begins_with_lease(calls, PageRange(first, end, limit=1)):
                return first, share
        return None

    return admin.run(choose)


async def _begins_with_lease(calls: CallsInFlight, rest: PageRange | None) -> bool:
    while rest is not None and not rest.is_empty:
        answer = await ask_leader(calls, rest.first_key, codec.PAGE, rest.request() + codec.fields(ttls=True))
        pairs, rest = rest.take(answer)
        if pairs:
            return LEASED in take_ttls(answer, len(pairs))
    return False
