"""Operations that need no transaction function: counters, TTLs, compare-and-swap and range deletes. No I/O."""

import math

from madkv.arguments import check_key, check_seconds, check_value, range_of
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.transactions import execute
from madkv.client.core.inflight import CallsInFlight
from madkv.errors import InvalidArgument
from madkv.limits import EXPIRY_SECONDS_MAX, LEASE_SECONDS_MIN, VALUE_BYTES_MAX
from madkv.wire.transactions import (
    Change,
    Checks,
    decode_deleted,
    encode_addition,
    encode_expiring,
    encode_range_delete,
)
from madkv.wire.writes import ADD, DELETE_RANGE, PUT_FOR

FIRST_KEY = b"\0"


async def add(calls: CallsInFlight, key: bytes, number: int, seconds: float | None) -> int:
    """Implement `BlockingClient.add`."""
    if not isinstance(number, int) or not -(2**63) <= number < 2**63:
        raise InvalidArgument("the number to add must be an integer from -2**63 to 2**63-1")
    return int(await calls.execute_write(ADD, key, encode_addition(number, 0 if seconds is None else _ttl_ms(seconds))))


async def put_for(calls: CallsInFlight, key: bytes, value: bytes, seconds: float) -> bool:
    """Implement `BlockingClient.put` for a key with a TTL."""
    check_value(value)
    expiring = encode_expiring(value, _ttl_ms(seconds))
    if len(expiring) > VALUE_BYTES_MAX:
        raise InvalidArgument(f"a value with a TTL has at most {VALUE_BYTES_MAX - 8:,} bytes; it has {len(value):,}")
    return bool(await calls.execute_write(PUT_FOR, key, expiring))


def _ttl_ms(seconds: float) -> int:
    check_seconds("seconds", seconds, LEASE_SECONDS_MIN, EXPIRY_SECONDS_MAX)
    return math.ceil(1000 * seconds)


async def compare_and_swap(ops: StoreOps, key: bytes, expected: bytes | None, value: bytes | None) -> bool:
    """Implement `BlockingClient.compare_and_swap`."""
    check_key(key)
    for each in (expected, value):
        if each is not None:
            check_value(each)
    checks = Checks()
    checks.value_check(key, expected)
    return (await execute(ops, checks, [Change(key, value)])).is_done


async def delete_range(ops: StoreOps, start: bytes | None, end: bytes | None, prefix: bytes | None) -> int:
    """Implement `BlockingClient.delete_range`.

    Raises InvalidArgument if no bound is given, because a forgotten argument must not delete everything.
    """
    if start is None and end is None and prefix is None:
        raise InvalidArgument("give a prefix, a start or an end; prefix=b'' stands for all keys")
    first, before = range_of(start, end, prefix)
    following: bytes | None = max(first, FIRST_KEY)
    deleted = 0
    while following is not None and (before is None or following < before):
        try:
            outcome = await ops.write(DELETE_RANGE, following, encode_range_delete(before))
        except ops.cancelled:
            if deleted:
                ops.note_partial_effect(f"{deleted:,} pairs of the range were deleted")
            raise
        count, following = decode_deleted(outcome)
        deleted += count
    return deleted
