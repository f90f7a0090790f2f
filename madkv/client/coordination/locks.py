"""Locks: keys that only one client can own at a time, built on leases. No I/O; shared by all clients.

A lock's name is a key. If the key is absent, the client obtains a lease, then writes the key attached to that lease,
provided that it is still absent. The group prefixes the value with the number of this transaction, which is the lock's
fencing token. The lease number cannot serve as the token, because a client with an older lease can acquire the lock
later.
"""

import math
from collections.abc import Callable
from datetime import timedelta
from functools import partial

from madkv.client.coordination.leases import AsyncLease, Grant, Lease
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.transactions import execute
from madkv.client.coordination.waiters import Waiters
from madkv.errors import InvalidArgument, LockLost, LockTaken, LockTimedOut, TimedOut, shown
from madkv.limits import WATCH_SECONDS_MAX
from madkv.model.arguments import check_key, check_seconds, check_value
from madkv.wire.transactions import Change, ReadSet, decode_number, encode_number

NO_RESPONSE = "no answer in time"
OWN_LOCK = "this client itself holds it, and it is not reentrant"
OWN_LOCK_SECONDS = 1.0
"""How long a client waits for its own lock before it says so. Its threads or tasks may just be taking turns."""
NUMBER_BYTES = len(encode_number(0))

Holder = tuple[int, bytes]
"""The fencing token and the value of a lock."""


class Lock(Lease):
    """A lock: a key that only one client can own at a time. It also has all members of a Lease."""

    lost = LockLost

    def __init__(
        self,
        name: bytes | str,
        seconds: float | timedelta,
        value: bytes | str,
        wait: float | timedelta | None,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        """See `BlockingClient.lock`. Raises InvalidArgument."""
        super().__init__(seconds, on_lost)
        name, value = check_key(name), check_value(value)
        if wait is not None:
            wait = check_seconds("wait", wait, 0, math.inf)
        self.name = name
        """The key that represents the lock, as `bytes`."""
        self.token = 0
        """The fencing token: an integer that is greater than that of every earlier holder of this lock.

        A resource that rejects lower tokens is safe from a holder that has lost the lock without noticing.
        """
        self.entry = b""
        """The value stored under `name` while this client holds the lock: the token, then the lock's value."""
        self._setters: list[Waiters] = []  # the running `set_value` call, followed by those that wait for it
        self._resource_keys = [name]
        self._value = value
        self._wait = None if wait == math.inf else wait
        self._watched = name, name + b"\0"  # a change in this range may free the lock
        self._holder_keys = [name]  # the keys of those who kept this client from acquiring it
        self._holder: bytes | None = None  # the holder's entry, if the store has only just reported it
        self._expects_free = False  # whether to try for the lock without reading it first

    @property
    def shown(self) -> str:
        """The lock's name, for use in messages."""
        return f"the lock {shown(self.name)}"

    async def _acquire(self, ops: StoreOps) -> None:
        """Wait for the lock. Raises LockTaken after `wait` seconds."""
        self._holder, self._setters = None, []  # a forked process may have inherited a running call
        self._expects_free = self._wait != 0  # With `wait=0`, the program may be polling a lock that is taken.
        if self._wait is None:
            await self._wait_until_acquired(ops, None)
        else:
            deadline = ops.now() + self._wait
            try:
                await ops.within(self._wait, self._resource_keys, self._wait_until_acquired(ops, deadline))
            except LockTimedOut:
                raise
            except TimedOut as why:
                raise self._refusal(ops, str(why)) from why
        grant = self._first_grant()
        grant.holds = self.name
        ops.held[self.name] = grant

    async def _wait_until_acquired(self, ops: StoreOps, deadline: float | None) -> None:
        position: bytes | None = None
        while not await self._try_acquire(ops, deadline):
            seconds = WATCH_SECONDS_MAX if deadline is None else deadline - ops.now()
            if seconds <= 0:
                raise self._refusal(ops, NO_RESPONSE)
            self._holder = None  # the lock may be released from now on, even if the store stops responding
            is_own = self._own_holder(ops) is not None
            stop = ops.driver.call_later(OWN_LOCK_SECONDS, partial(self._tell_if_own, ops)) if is_own else lambda: None
            try:
                if position is not None and seconds < 1:
                    await ops.pause(seconds)
                else:
                    # Without a position, a watch returns one immediately. The loop then checks the lock again, because
                    # it may have been released before that position.
                    position = await ops.watch(*self._watched, position, int(min(seconds, WATCH_SECONDS_MAX)))
            finally:
                stop()

    def _own_holder(self, ops: StoreOps) -> Grant | None:
        """If this client itself holds the lock, or all permits, return one of those grants."""
        grants: list[Grant | None] = [ops.held.get(key) for key in self._holder_keys]
        return grants[0] if all(each is not None and each.expires_at > ops.now() for each in grants) else None

    def _tell_if_own(self, ops: StoreOps) -> None:
        """Tell the program that it waits for itself. If many threads or tasks wait for one holder, only one does."""
        if (grant := self._own_holder(ops)) is not None and not grant.is_awaited:
            grant.is_awaited = True
            ops.notice(f"waiting for {self.shown}; {OWN_LOCK}")

    def _refusal(self, ops: StoreOps, why: str) -> LockTaken:
        """Return the error for a failed acquisition. `why` is the reason to give if the holder is unknown."""
        if self._holder is None:
            return LockTimedOut(f"cannot get {self.shown}: {why}")
        value = shown(self._holder[NUMBER_BYTES:])
        taken = f"{self.shown} is taken: {value}" if value else f"{self.shown} is taken"
        if self._own_holder(ops) is not None:
            return LockTaken(f"{taken}; {OWN_LOCK}")
        return LockTaken(taken if value else f"{taken} by another client")

    async def _try_acquire(self, ops: StoreOps, deadline: float | None) -> bool:
        """Acquire the lock if it is free, and return whether that succeeded.

        If the store responds so late that the grant has expired, retry until `deadline`.
        """
        while self._expects_free or (holder := await ops.get(self.name)) is None:
            self._expects_free = False
            self._holder = None
            grant = await self._grant(ops, self.name)
            self._grants.append(grant)
            checks = ReadSet()
            checks.value_check(self.name, None)
            verdict = await execute(ops, checks, [Change(self.name, self._value, grant.number, is_stamped=True)])
            if verdict.is_done:
                self.token = verdict.token
                self.entry = encode_number(self.token) + self._value
                if await self._ensure_valid(grant, ops):
                    return True
            await self._discard(grant, ops)
            # The loser of a race reads the winner's entry even after the deadline, so that it can name the holder.
            if verdict.conflict is None and deadline is not None and ops.now() > deadline:
                return False
        self._holder = holder
        return False

    async def _is_intact(self, ops: StoreOps) -> bool:
        """Return whether this client still owns the key. An operator may have deleted it."""
        return self._is_own(await ops.get(self.name))

    def _is_own(self, entry: bytes | None) -> bool:
        return entry is not None and entry[:NUMBER_BYTES] == encode_number(self.token)

    async def _grant_for(self, key: bytes) -> tuple[Grant, StoreOps]:
        if key == self.name:
            raise InvalidArgument(f"{shown(key)} is the lock's own name; `set_value` changes what it shows")
        return await super()._grant_for(key)

    async def _set_value(self, value: bytes | str) -> None:
        """Implement `set_value`.

        A call continues even if its caller has stopped waiting, and could then overwrite the value of a later call. So
        the calls run one at a time, in order.
        """
        value = check_value(value)
        ops = self._current_ops()
        self.check()
        assert ops is not None
        queue, own = self._setters, Waiters()
        queue.append(own)
        try:
            while queue[0] is not own:
                await own.wait(ops.driver)
            await self._write_entry(value)
        finally:
            queue.remove(own)
            if queue:
                queue[0].wake_all(ops.driver)

    async def _write_entry(self, value: bytes) -> None:
        self.check()
        ops, grant = self._ops, self._grants[0]
        assert ops is not None
        entry, expected = encode_number(self.token) + value, self.entry
        while True:
            checks = ReadSet()
            checks.value_check(self.name, expected)
            verdict = await execute(ops, checks, [Change(self.name, entry, grant.number)])
            if verdict.is_done:
                if self._is_own(entry):  # otherwise the lock was released and acquired again meanwhile
                    self.entry = entry
                return
            found = await ops.get(self.name)
            if verdict.conflict is None or found is None or not self._is_own(found):
                self._lose(grant)
                self.check()
            assert found is not None
            expected = found


class AsyncLock(AsyncLease, Lock):
    """A lock as an asynchronous context manager, for the asyncio and Twisted clients."""

    async def set_value(self, value: bytes | str) -> None:
        """Set the value that `lock_holder` reports, keeping the token. Raises LockLost if the lock is not held."""
        ops, work = self._current_ops(), self._set_value(value)
        await (work if ops is None else ops.limited(work))


async def lock_holder(ops: StoreOps, name: bytes | str) -> Holder | None:
    """Return the fencing token and the value of a lock's current holder, or None if the lock is free."""
    name = check_key(name)
    entry, is_no_lock = await ops.get_lock(name)
    if is_no_lock:
        raise no_lock(name)
    return decode_holder(entry)


def no_lock(name: bytes) -> InvalidArgument:
    return InvalidArgument(f"the key {shown(name)} is not a lock: read it with `get`")


def decode_holder(entry: bytes | None) -> Holder | None:
    return None if entry is None else (decode_number(entry[:NUMBER_BYTES]), entry[NUMBER_BYTES:])
