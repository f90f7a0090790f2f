"""Leases and locks: keys that are deleted when their owner fails. Pure, and shared by all clients.

**Leases.** The group that owns a key grants a lease for some seconds. A transaction can bind keys to the lease. The
group deletes these keys when the lease ends: when its owner revokes it, or does not renew it in time. The client sends
a renewal three times in each period. It measures the period from the moment at which it *sent* the last renewal that
was answered. So the owner never relies on a lease that has ended.

**Locks.** The name of the lock is a key. If the key is absent, the client gets a lease. Then it writes the key, bound
to this lease, if the key is still absent. The group puts the number of this transaction before the value: it is the
lock's fencing token. The number of the lease cannot be the token, because the client with the older lease can get the
lock later.

Renewals refer to the lease or lock only weakly. So one that the program drops without a release ends at the next one.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Self
from weakref import WeakMethod, ref

from madkv.arguments import check_key, check_seconds, check_value
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.transactions import execute
from madkv.client.coordination.waiters import Waiters
from madkv.client.core.groups import CLOSED
from madkv.errors import (
    Abandoned,
    InUse,
    InvalidArgument,
    LeaseLost,
    LockLost,
    LockTaken,
    LockTimedOut,
    MadKVError,
    TimedOut,
    shown,
)
from madkv.limits import (
    LEASE_SECONDS_MAX,
    LEASE_SECONDS_MIN,
    RELEASE_SECONDS_MAX,
    RETRY_SECONDS_MAX,
    WATCH_SECONDS_MAX,
)
from madkv.wire.transactions import Change, Checks, decode_number, encode_number
from madkv.wire.writes import GRANT, RENEW, REVOKE

CLOCK_ERROR = 0.001
"""The part of a measured time by which two clocks can differ while they are being adjusted."""
LATE = "no answer in time"
NUMBER_BYTES = len(encode_number(0))


class Grant:
    """A lease that one group has granted."""

    def __init__(self, key: bytes, number: int, ends: float) -> None:
        self.key = key
        """The key for which it was granted. The owner of this key is the group."""
        self.number = number
        self.ends = ends
        """The time, by `StoreOps.now`, until which the lease is certain to exist."""


class Lease:
    """The lease of one owner. It has a Grant for each partition in which it has keys."""

    lost: type[MadKVError] = LeaseLost

    _new_ops: Callable[[], StoreOps]
    """Returns the calls of the client when the lease begins."""

    def __init__(self, seconds: float, on_lost: Callable[[], object] | None = None) -> None:
        """`on_lost` is called once if `is_held` becomes False before the release. Raises InvalidArgument."""
        check_seconds("seconds", seconds, LEASE_SECONDS_MIN, LEASE_SECONDS_MAX)
        if on_lost is not None and not callable(on_lost):
            raise InvalidArgument(f"on_lost must be a function or None; it is {on_lost!r}")
        self.seconds = seconds * (1 - CLOCK_ERROR)
        """How long the lease is certain to exist after each renewal."""
        self._ttl_ms = math.ceil(1000 * seconds)
        self._ops: StoreOps | None = None
        self._process: object = None
        self._has_begun = False  # False while it is being acquired
        self._grants: list[Grant] = []
        self._renewals: dict[Grant, Callable[[], object]] = {}  # functions that end them
        self._on_lost = on_lost
        self._is_to_call = False  # whether `on_lost` has to be called if this is lost
        self._waiters = Waiters()  # of `_until_lost`
        self._stop_looking: Callable[[], object] = lambda: None

    def __reduce__(self) -> str:
        raise TypeError("a lease or a lock belongs to one owner in one process, and cannot be copied")

    @property
    def is_held(self) -> bool:
        """Whether this process is certain to hold it.

        This is False as soon as it may have ended, and in a forked process. It can become True again if the store did
        not answer for some time and then confirms the lease.
        """
        return self.seconds_left > 0

    @property
    def seconds_left(self) -> float:
        """How long it is certain to last if no further renewal reaches the store; 0 if it may have ended."""
        grants = self._grants  # before `_has_begun`, since another thread may end it meanwhile
        ops = self._ops
        if not self._has_begun or ops is None or ops.process_mark() != self._process:
            return 0.0
        now = ops.now()
        return max(0.0, min([grant.ends - now for grant in grants], default=self.seconds))

    def check(self) -> None:
        """Raise LockLost, or LeaseLost for a lease, unless it `is_held`."""
        if not self.is_held:
            raise self.lost(f"{self.shown} is not held by this process, or may have ended")

    @property
    def shown(self) -> str:
        """Its name in messages."""
        return "the lease"

    # --- Grants and renewals ------------------------------------------------------------------------------------------

    def _check_free(self) -> None:
        """Raise InUse if this process uses it already."""
        if self._ops is not None and self._ops.process_mark() == self._process:
            raise InUse(f"{self.shown} is in use already")

    async def _begin(self) -> None:
        self._check_free()
        self._has_begun = False  # it is True in a process that was forked during the block
        self._ops = self._new_ops()
        self._process = self._ops.process_mark()
        self._grants, self._renewals = [], {}
        ops = self._ops
        ops.at_close[WeakMethod(self._end, ops.at_close.pop)] = None
        try:
            await self._acquire(ops)
            if self._ops is not ops:
                raise Abandoned(CLOSED)
            for grant in self._grants:
                self._renew(grant)
        except BaseException:
            await self._end()
            raise
        self._has_begun = True
        self._is_to_call = self._on_lost is not None
        self._look()

    async def _acquire(self, ops: StoreOps) -> None:
        """Get what the owner needs before its block begins."""

    async def _put(self, key: bytes, value: bytes) -> None:
        check_key(key)
        check_value(value)
        grant, ops = await self._grant_for(key)
        if not (await execute(ops.ordinary, Checks(), [Change(key, value, grant.number)])).is_done:
            self._lose(grant)
            self.check()

    async def number_for(self, key: bytes) -> int:
        """Return the number under which the group of a key knows this. Raises LeaseLost or LockLost."""
        return (await self._grant_for(key))[0].number

    async def confirm(self) -> None:
        """Ask the store whether this still exists. Raises LeaseLost or LockLost if it does not."""
        ops = self._ops
        for grant in list(self._grants):
            if ops is not None:
                await self._renew_once(grant, ops)
        self.check()

    async def _grant_for(self, key: bytes) -> tuple[Grant, StoreOps]:
        """Return the grant of the group that owns a key, and the client's calls. Get it if there is none."""
        self.check()
        ops = self._ops
        assert ops is not None
        await ops.ensure_map()
        group = ops.group_of(key)
        for grant in self._grants:
            if ops.group_of(grant.key) == group:
                break
        else:
            while not await self._make_certain(grant := await self._grant(ops, key), ops):
                await _revoke(grant, ops)
                self.check()
            if self._ops is not ops:  # another task has ended this lease, and did not know of this grant
                await _revoke(grant, ops)
                raise self.lost(f"{self.shown} has ended")
            self._grants.append(grant)
            self._renew(grant)
            self._look()
        return grant, ops

    async def _end(self, seconds_max: float | None = None) -> None:
        """Revoke all grants. A forked process does nothing, because they belong to its parent."""
        self._has_begun = self._is_to_call = False
        ops, self._ops = self._ops, None
        if ops is None or ops.process_mark() != self._process:
            return
        ops.at_close.pop(WeakMethod(self._end), None)
        self._tell(ops)
        for stop in self._renewals.values():
            stop()
        grants, self._grants = self._grants, []
        if grants:
            await ops.finish([partial(_revoke, grant) for grant in grants], seconds_max or RELEASE_SECONDS_MAX)

    async def _grant(self, ops: StoreOps, key: bytes) -> Grant:
        sent = ops.now()
        number = decode_number(await ops.write(GRANT, key, encode_number(self._ttl_ms)))
        return Grant(key, number, sent + self.seconds)

    def _renew(self, grant: Grant) -> None:
        """Renew a grant in the background from now on."""
        assert self._ops is not None
        if grant not in self._renewals:
            self._renewals[grant] = self._ops.begin(partial(_keep, ref(self), self.seconds, grant))

    async def _give_back(self, grant: Grant, ops: StoreOps) -> None:
        """Revoke a grant that is of no use."""
        self._renewals.pop(grant, lambda: None)()
        await _revoke(grant, ops)
        if grant in self._grants:
            self._grants.remove(grant)

    async def _make_certain(self, grant: Grant, ops: StoreOps) -> bool:
        """Renew a new grant if late answers have left little of it. Return whether it is certain to exist."""
        if grant.ends - self.seconds / 2 > ops.now():
            return True
        return await self._renew_once(grant, ops) and grant.ends > ops.now()

    async def _renew_once(self, grant: Grant, ops: StoreOps) -> bool:
        """Renew a grant. Return whether it still exists and has its purpose."""
        sent = ops.now()
        is_kept = await ops.write(RENEW, grant.key, encode_number(grant.number)) and await self._is_kept(ops)
        if is_kept:
            grant.ends = sent + self.seconds
        else:
            self._lose(grant)
        return is_kept

    async def _is_kept(self, ops: StoreOps) -> bool:
        """Return whether the purpose of the lease still exists."""
        return True

    # --- The loss -----------------------------------------------------------------------------------------------------

    def _lose(self, grant: Grant) -> None:
        """Note that a grant has ended."""
        grant.ends = 0.0
        self._look()

    def _look(self) -> None:
        """Tell the program if this is not held any more. Otherwise look again when it may have ended."""
        ops, left = self._ops, self.seconds_left
        if ops is None or not (self._is_to_call or self._waiters):
            return
        self._stop_looking()
        if left > 0:
            look = WeakMethod(self._look)
            self._stop_looking = ops.driver.call_later(left, lambda: (again := look()) and again())
        else:
            self._tell(ops)

    def _tell(self, ops: StoreOps) -> None:
        """Tell the program that this has ended."""
        self._stop_looking()
        if self._is_to_call and self._on_lost is not None:
            ops.driver.call_later(0, self._on_lost)
        self._is_to_call = False
        self._waiters.tell(ops.driver)

    async def _until_lost(self, seconds: float | None = None) -> bool:
        """Return True when this is not held any more, or False after some seconds."""
        ops = self._ops
        if ops is None or not self.is_held:
            return True
        await self._waiters.wait(ops.driver, seconds, self._look)
        return not self.is_held


async def _keep(owner: Callable[[], Lease | None], seconds: float, grant: Grant, ops: StoreOps) -> None:
    """Renew a grant until its owner ends it or has lost it. Revoke it if the program has dropped the owner."""
    while True:
        is_cut_off = await ops.rest(max(0.0, grant.ends - seconds * 2 / 3 - ops.now()))
        lease = owner()
        if lease is None:
            await _revoke(grant, ops)
            return
        try:  # A signal handler's exception in this thread can end a renewal, so limit its time.
            if not await ops.within(0 if is_cut_off else seconds / 2, lease._renew_once(grant, ops)):
                if grant in lease._grants:  # otherwise the owner has ended it during this renewal
                    ops.notice(f"{lease.shown} was lost")
                return
        except Abandoned:
            return
        except MadKVError:
            if is_cut_off:
                lease._lose(grant)  # the server has probably ended, with all that it had in memory
            lease = None
            await ops.pause(min(RETRY_SECONDS_MAX, seconds / 10))
        lease = None


class Lock(Lease):
    """A lock: a key that only one client at a time can own."""

    lost = LockLost

    def __init__(
        self,
        name: bytes,
        seconds: float,
        value: bytes,
        wait: float | None,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        """See the `lock` method of the clients. Raises InvalidArgument."""
        super().__init__(seconds, on_lost)
        check_key(name)
        check_value(value)
        if wait is not None:
            check_seconds("wait", wait, 0, math.inf)
        self.name = name
        self.token = 0
        """The fencing token: a number that is higher than those of all earlier holders of this lock."""
        self.entry = b""
        """The value of the key `name` while this client holds the lock: the token and the lock's value."""
        self._entry_token = 0  # the token of the transaction that wrote `entry`
        self._value = value
        self._wait = None if wait == math.inf else wait
        self._watched = name, name + b"\0"  # a change in this range can end the wait
        self._holder: bytes | None = None  # what another client has stored, while this one waits for it

    @property
    def shown(self) -> str:
        """Its name in messages."""
        return f"the lock {shown(self.name)}"

    async def _acquire(self, ops: StoreOps) -> None:
        """Wait for the lock. Raises LockTaken after `wait` seconds."""
        self._holder = None
        if self._wait is None:
            await self._wait_for_turn(ops, None)
        else:
            try:
                await ops.within(self._wait, self._wait_for_turn(ops, ops.now() + self._wait))
            except TimedOut as why:
                raise self._refusal(str(why)) from None

    async def _wait_for_turn(self, ops: StoreOps, ends: float | None) -> None:
        position: bytes | None = None
        while not await self._take(ops, ends):
            seconds = WATCH_SECONDS_MAX if ends is None else ends - ops.now()
            if seconds <= 0:
                raise self._refusal(LATE)
            if position is not None and seconds < 1:
                await ops.pause(seconds)
            else:  # the first call only returns a position, so check the lock once more: it may have been released
                position = await ops.watch(*self._watched, position, int(min(seconds, WATCH_SECONDS_MAX)))

    def _refusal(self, why: str) -> LockTaken:
        """Return the error after the last attempt. `why` says what has happened if the lock was not known as taken."""
        if self._holder is None:
            return LockTimedOut(f"cannot get {self.shown}: {why}")
        value = shown(self._holder[NUMBER_BYTES:])
        return LockTaken(f"{self.shown} is taken" + (f": {value}" if value else " by another client"))

    async def _take(self, ops: StoreOps, ends: float | None) -> bool:
        """Get the lock if it is free. Return whether this succeeded.

        If the store answers so late that the grant has ended, try again until `ends`.
        """
        while (holder := await ops.get(self.name)) is None:
            self._holder = None
            grant = await self._grant(ops, self.name)
            self._grants.append(grant)
            checks = Checks()
            checks.value_check(self.name, None)
            verdict = await execute(ops, checks, [Change(self.name, self._value, grant.number, is_stamped=True)])
            if verdict.is_done:
                self.token = self._entry_token = verdict.token
                self.entry = encode_number(self.token) + self._value
                if await self._make_certain(grant, ops):
                    return True
            await self._give_back(grant, ops)
            if ends is not None and ops.now() > ends:
                return False
        self._holder = holder
        return False

    async def _is_kept(self, ops: StoreOps) -> bool:
        """Return whether this client still owns the key. An operator may have deleted it."""
        return self._is_own(await ops.get(self.name))

    def _is_own(self, entry: bytes | None) -> bool:
        return entry is not None and entry[:NUMBER_BYTES] == encode_number(self.token)

    async def _grant_for(self, key: bytes) -> tuple[Grant, StoreOps]:
        if key == self.name:
            raise InvalidArgument(f"{shown(key)} is the lock's own name; `set_value` changes what it shows")
        return await super()._grant_for(key)

    async def _set_value(self, value: bytes) -> None:
        check_value(value)
        self.check()
        ops, grant = self._ops, self._grants[0]
        assert ops is not None
        entry, expected = encode_number(self.token) + value, self.entry
        while True:
            checks = Checks()
            checks.value_check(self.name, expected)
            verdict = await execute(ops, checks, [Change(self.name, entry, grant.number)])
            if verdict.is_done:
                if verdict.token > self._entry_token:  # otherwise a later call was answered first
                    self.entry, self._entry_token = entry, verdict.token
                return
            found = await ops.get(self.name)
            if verdict.conflict is None or found is None or not self._is_own(found):
                self._lose(grant)
                self.check()
            assert found is not None
            expected = found


class AsyncLease(Lease):
    """A lease as an `async with` block, in the Deferred client and the asyncio client."""

    def __init__(self, new_ops: Callable[[], StoreOps], *options: Any) -> None:
        """See Lease and Lock for the options."""
        super().__init__(*options)
        self._new_ops = new_ops

    async def __aenter__(self) -> Self:
        return await self.acquire()

    async def __aexit__(self, *_: object) -> None:
        await self._end()

    async def acquire(self) -> Self:
        """Do the same as the beginning of an `async with` block, and return this object. Call `release` at the end.

        Keep the object until then: if the program drops it, it ends at the next renewal.
        """
        await self._begin()
        return self

    async def release(self) -> None:
        """End this lock or lease. Do nothing if it has not begun, or has ended already."""
        if self._has_begun:
            await self._end()

    async def wait_until_lost(self) -> None:
        """Return when this process may no longer hold it (see `is_held`), also after its release."""
        await self._until_lost()

    async def put(self, key: bytes, value: bytes) -> None:
        """Set the value of a key that the store deletes when this lease or lock ends.

        After another write to the key, the store keeps it. Raises LeaseLost or LockLost if this has ended.
        """
        await self._put(key, value)


class AsyncLock(AsyncLease, Lock):
    """A lock as an `async with` block, in the Deferred client and the asyncio client."""

    async def set_value(self, value: bytes) -> None:
        """Change the value that `lock_holder` shows. The token stays. Raises LockLost if the lock has ended."""
        await self._set_value(value)


async def _revoke(grant: Grant, ops: StoreOps) -> None:
    await ops.write(REVOKE, grant.key, encode_number(grant.number))


async def lock_holder(ops: StoreOps, name: bytes) -> tuple[int, bytes] | None:
    """Return the token and the value of the client that holds a lock; None if no client holds it."""
    check_key(name)
    entry = await ops.get(name)
    if entry is None:
        return None
    if len(entry) < NUMBER_BYTES:
        raise InvalidArgument(f"the key {shown(name)} is not a lock")
    return decode_number(entry[:NUMBER_BYTES]), entry[NUMBER_BYTES:]
