"""Reads who holds a lock or a semaphore, and who waits for it. No I/O; shared by all clients."""

from typing import NamedTuple

from madkv.client.coordination.locks import NUMBER_BYTES, NUMBER_MAX, TICKET, TICKET_PATTERN, lock_holder
from madkv.client.coordination.semaphores import COUNT_SUFFIX, SUFFIX, token_of
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.core.inflight import CallsInFlight
from madkv.errors import InvalidArgument
from madkv.limits import KEY_BYTES_MAX
from madkv.model.arguments import check_key

TOKEN_MAX = 2**56 - 1
"""Tokens and lease numbers stay below this for the next two thousand years; see `token_at`."""


class Contender(NamedTuple):
    """A client that holds a lock or a permit, or waits for it."""

    key: bytes
    """The key that it owns. `madkv holder` shows the program and the address of a key's owner."""
    value: bytes
    """The `value` that it has given to `lock` or `semaphore`."""


class LockWaiters(NamedTuple):
    """The result of `lock_waiters`."""

    holders: list[Contender]
    """The holder of a lock, or those of a semaphore's permits; empty if there is none."""
    waiters: list[Contender]
    """The waiters, in the order in which they will be served."""


async def lock_waiters(calls: CallsInFlight, name: bytes | str) -> LockWaiters:
    """Implement `BlockingClient.lock_waiters`."""
    name = check_key(name)
    permits = await _of_semaphore(calls, name)
    try:
        lock = await _of_lock(calls, name)
    except InvalidArgument:  # A semaphore does not use the key `name`, so its program may not be allowed to read it.
        if not permits.holders:
            raise
        return permits
    return LockWaiters(lock.holders + permits.holders, lock.waiters + permits.waiters)


async def _of_lock(calls: CallsInFlight, name: bytes) -> LockWaiters:
    pairs = await calls.scan(name, (name + TICKET % NUMBER_MAX)[:KEY_BYTES_MAX])
    holders = [Contender(key, entry[NUMBER_BYTES:]) for key, entry in pairs if key == name]
    if holders:
        await lock_holder(StoreOps(calls), name)  # raises if the key is not a lock
    return LockWaiters(holders, [Contender(*pair) for pair in pairs if TICKET_PATTERN.fullmatch(pair[0], len(name))])


async def _of_semaphore(calls: CallsInFlight, name: bytes) -> LockWaiters:
    last = name + SUFFIX % TOKEN_MAX
    pairs = dict(await calls.scan(name + COUNT_SUFFIX % 0, last)) if len(last) <= KEY_BYTES_MAX else {}
    entries = sorted(
        (token, key) for key, entry in pairs.items() if 0 < (token := token_of(name, key, entry)) <= TOKEN_MAX
    )
    counts = [pairs.get(name + COUNT_SUFFIX % int(key[-16:], 16), b"") for _, key in entries]
    # Clients before 0.13.0 record no count, so assume that of any other.
    usual = next(filter(bytes.isdigit, counts), b"%d" % len(entries))
    found = LockWaiters([], [])
    for ahead, ((_, key), count) in enumerate(zip(entries, counts, strict=True)):
        is_holder = ahead < int(count if count.isdigit() else usual)
        (found.holders if is_holder else found.waiters).append(Contender(key, pairs[key][NUMBER_BYTES:]))
    return found
