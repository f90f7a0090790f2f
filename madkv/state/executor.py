"""Executes transactions, leases, range deletes and counters on the pairs and leases of a group.

This is a part of the state machine, and as deterministic. `madkv.wire.transactions` and `madkv.wire.two_phase` describe
each kind of write.
"""

from collections.abc import Generator
from contextlib import closing
from typing import NamedTuple, Protocol

from madkv.errors import Busy, InvalidArgument, Locked, WrongPartition, shown
from madkv.levels import LeaseLimits, PrepareLimits
from madkv.ranges import EVERYTHING, KeyRange, Ownership
from madkv.state.leases import Leases
from madkv.state.operations import Outcome
from madkv.state.prepared import CommitId, PreparedTransactions
from madkv.wire.changes import Change as Changed
from madkv.wire.transactions import (
    KEPT,
    NONE_TO_KEEP,
    PAIR_READ_BYTES,
    Change,
    Checks,
    Verdict,
    decode_addition,
    decode_expiring,
    decode_integer,
    decode_number,
    decode_range_delete,
    decode_transaction,
    encode_deleted,
    encode_number,
    encode_verdict,
)
from madkv.wire.two_phase import PreparedTransaction, TransactionId, decode_commit, decode_prepare
from madkv.wire.writes import ADD, COMMIT, DELETE_RANGE, GRANT, PREPARE, PUT_FOR, RENEW, REVOKE, TRANSACT

LOCKED = "a transaction across partitions has locked the key"
"""The answer to a call that meets the lock of a part."""
TOO_MUCH_READ = "other transactions read too much data at the same time"


class Pairs(Protocol):
    """The pairs that writes change.

    An entry may contain a thousand writes to keys with long values. So only a write that needs the old value reads it.
    """

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""

    def exists(self, key: bytes) -> bool:
        """Return whether `key` exists. This takes the same time for values of any length."""

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of `key`."""

    def delete(self, key: bytes) -> bool:
        """Remove `key` if it exists. Return whether it existed."""

    def pairs(self, start: bytes, before: bytes | None) -> Generator[tuple[bytes, bytes], None, None]:
        """Return the pairs with start <= key < before in key order. None as `before` stands for no end.

        Nothing may change until the generator is closed.
        """


class Entry(NamedTuple):
    """The log entry that is being applied."""

    log_index: int
    time_ms: int
    """The group's time."""
    ownership: Ownership
    changed: list[Changed]
    """Collects all changes of pairs, for watchers."""


class Executor:
    """Executes these writes, and keeps the group's leases and its parts of transactions across groups.

    An entry may contain a thousand writes, and the replica does nothing else while it applies them. So there are limits
    on what all writes of an entry read and delete together.
    """

    def __init__(self, pairs: Pairs, limits: LeaseLimits, prepare_limits: PrepareLimits) -> None:
        self._pairs = pairs
        self._limits = limits
        self.level = 1
        """The group's format level."""
        self.leases = Leases()
        self.prepared = PreparedTransactions(prepare_limits)
        # What the entry `_index` may still do:
        self._index = 0
        self._deletes_left = self._delete_bytes_left = self._read_bytes_left = 0

    def execute(self, kind: int, key: bytes, value: bytes, entry: Entry, decision: CommitId) -> Outcome:
        """Execute a write of one of these kinds, whose key the group owns. An error means that nothing has changed.

        `decision` has the session and the number of the write.
        """
        if kind in (ADD, PUT_FOR):
            if self._is_held(key):
                return Locked(LOCKED)
            if kind == ADD:
                return self._add(key, *decode_addition(value), entry)
            return self._put_for(key, *decode_expiring(value), entry)
        self._begin(entry)
        leases, now_ms = self.leases, entry.time_ms
        if kind == TRANSACT:
            return self._transact(*decode_transaction(value), entry)
        if kind == PREPARE:
            return self._prepare(decode_prepare(value), value, entry)
        if kind == COMMIT:
            return self._commit(*decode_commit(value), entry, decision)
        if kind == DELETE_RANGE:
            return self._delete_range(key, *decode_range_delete(value), entry)
        number = decode_number(value)
        if kind == GRANT:
            if len(leases) >= self._limits.leases_max:
                return Busy(f"all {self._limits.leases_max:,} leases are in use")
            return encode_number(leases.grant(number, now_ms))
        if kind in (RENEW, REVOKE):
            if not leases.is_alive(number, now_ms):
                return False
            if kind == RENEW:
                leases.renew(number, now_ms)
                return True
            if self.prepared.transactions:  # the keys must be gone when the owner gets the answer
                if self._read_bytes_left <= 0:
                    return Busy(TOO_MUCH_READ)
                keys = leases.keys_of(number)
                self._read_bytes_left -= PAIR_READ_BYTES * len(keys)
                if any(map(self._is_held, keys)):
                    return Locked(LOCKED)
            leases.revoke(number)
            self.expire_leases(entry)
            return True
        leases.raise_token(number)
        return True

    def expire_leases(self, entry: Entry) -> None:
        """Delete the keys of leases that have ended, within the limits. Later entries delete the rest."""
        self._begin(entry)
        if self._deletes_left <= 0 or self._delete_bytes_left <= 0:
            return
        for key in self.leases.expired_keys(entry.time_ms, self._is_held):
            self._deletes_left -= 1
            if key is not None:
                self._delete_bytes_left -= len(self._pairs.get(key) or b"")
                self._delete(key, entry)
            if self._deletes_left <= 0 or self._delete_bytes_left <= 0:
                return

    def _begin(self, entry: Entry) -> None:
        """Reset the limits at the first write of an entry."""
        if entry.log_index != self._index:
            limits, self._index = self._limits, entry.log_index
            self._deletes_left, self._delete_bytes_left = limits.pairs_deleted_max, limits.bytes_deleted_max
            self._read_bytes_left = limits.bytes_read_max

    def _delete(self, key: bytes, entry: Entry) -> None:
        """Delete a pair that exists and is not bound to a lease."""
        self._pairs.delete(key)
        entry.changed.append((key, None))

    # --- Transactions -------------------------------------------------------------------------------------------------

    def _transact(self, checks: Checks, changes: list[Change], entry: Entry) -> Outcome:
        ownership = entry.ownership
        if ownership is not EVERYTHING and (elsewhere := _first_not_owned(checks, changes, ownership)) is not None:
            return InvalidArgument(f"a transaction needs keys of one partition; {elsewhere[:40]!r} belongs to another")
        if self.prepared.transactions and self.prepared.conflict(checks, changes) is not None:
            return Locked(LOCKED)
        refusal = self._refusal(checks, changes, entry)
        return encode_verdict(Verdict(self._change(changes, entry))) if refusal is None else refusal

    def _refusal(self, checks: Checks, changes: list[Change], entry: Entry) -> Outcome:
        """Return why a transaction does not take effect: a verdict, or an error that says when to try again."""
        if self._read_bytes_left <= 0:
            return Busy(TOO_MUCH_READ)
        self._read_bytes_left -= checks.read_bytes
        conflict = self._conflict(checks)
        if conflict is not None:
            return encode_verdict(Verdict(conflict=conflict))
        for change in changes:
            if self._has_lost(change, entry):
                return encode_verdict(Verdict(lost_lease=change.lease))
            if change.lease == KEPT and not self._pairs.exists(change.key):
                return encode_verdict(Verdict(lost_lease=NONE_TO_KEEP))
        if any(change.attaches for change in changes) and self._binds_too_many(changes):
            return Busy(f"no more than {self._limits.bound_keys_max:,} keys can be bound to leases")
        return None

    def _has_lost(self, change: Change, entry: Entry) -> bool:
        """Return whether a change needs a lease that has ended."""
        if change.lease == KEPT and self.level >= 4:
            return False
        return change.lease != 0 and not self.leases.is_alive(change.lease, entry.time_ms)

    def _change(self, changes: list[Change], entry: Entry) -> int:
        """Make the changes of a transaction. Return its token; 0 if it has bound no key to a lease."""
        leases, changed = self.leases, entry.changed
        token = leases.next_token() if any(change.attaches for change in changes) else 0
        for place, (key, value, lease, is_stamped) in enumerate(changes):
            if lease != KEPT:
                leases.detach(key)
            if value is not None:
                stored = encode_number(token) + value if is_stamped else value
                self._pairs.put(key, stored)
                changed.append((key, stored))
            elif self._pairs.delete(key):
                changed.append((key, None))
            if lease not in (0, KEPT):
                leases.attach(key, lease, (token, place))
        return token

    def _binds_too_many(self, changes: list[Change]) -> bool:
        leases = self.leases
        new = sum(change.attaches for change in changes)
        if len(leases.attached) - leases.expiring + self.prepared.attaching + new <= self._limits.bound_keys_max:
            return False
        changed = {change.key for change in changes if change.key in leases.attached and not leases.expires(change.key)}
        return self.level < 4 or new > len(changed)

    def _conflict(self, checks: Checks) -> bytes | None:
        """Return the key of the first check that does not hold."""
        for check in checks:
            if check.is_range:
                with closing(self._pairs.pairs(check.key, check.before or None)) as pairs:
                    holds = check.holds_for_pairs(pairs)
            elif check.pairs:
                holds = check.holds_for(self._pairs.get(check.key))
            else:
                holds = not self._pairs.exists(check.key)
            if not holds:
                return check.key
        return None

    # --- Counters, and keys that expire -------------------------------------------------------------------------------

    def _add(self, key: bytes, number: int, life_ms: int, entry: Entry) -> Outcome:
        """Add an integer to that of a key, which stays bound to its lease.

        An absent key counts as 0. It expires after its life, or never if that is 0.
        """
        old = self._pairs.get(key)
        try:
            new = b"%d" % (decode_integer(b"0" if old is None else old) + number)
            decode_integer(new)
        except ValueError as error:
            return InvalidArgument(f"cannot add {number} to the key {shown(key)}: {error}")
        if old is None and life_ms and (refusal := self._expire(key, life_ms, entry)):
            return refusal
        self._pairs.put(key, new)
        entry.changed.append((key, new))
        return new

    # --- Transactions across groups -----------------------------------------------------------------------------------

    def _prepare(self, part: PreparedTransaction, value: bytes, entry: Entry) -> Outcome:
        """Check a part, and lock its keys."""
        if _first_not_owned(part.checks, part.changes, entry.ownership) is not None:
            return not_owned(entry.ownership)
        if self.prepared.is_full(part):
            return Busy("too many transactions across partitions have parts here")
        refusal = self._refusal_or_lock(part.checks, part.changes, entry)
        if refusal is not None:
            return refusal
        if part.transaction in self.prepared.transactions:  # a client sends each part once
            return encode_verdict(Verdict(conflict=(part.checks or part.changes)[0].key))
        self.prepared.add(part, value)
        return encode_verdict(Verdict())

    def _commit(
        self, partitions: list[int], checks: Checks, changes: list[Change], entry: Entry, decision: CommitId
    ) -> Outcome:
        """Decide a transaction. If it commits, all groups with parts will make their changes."""
        if _first_not_owned(checks, changes, entry.ownership) is not None:
            return not_owned(entry.ownership)
        refusal = self._refusal_or_lock(checks, changes, entry)
        if refusal is not None:
            return refusal
        self.prepared.decide(decision, partitions)
        return encode_verdict(Verdict(self._change(changes, entry)))

    def _refusal_or_lock(self, checks: Checks, changes: list[Change], entry: Entry) -> Outcome:
        """Do the same as `_refusal`. A lock is a conflict: if transactions waited here, they could wait in a circle."""
        found = self.prepared.conflict(checks, changes) if self.prepared.transactions else None
        if found is not None:
            return encode_verdict(Verdict(conflict=found[0]))
        return self._refusal(checks, changes, entry)

    def resolve(self, transaction: TransactionId, commits: bool, entry: Entry) -> None:
        """Remove a part, if it is here. If the transaction has committed, make its changes.

        A lease may have ended since the PREPARE. Then the keys that the part would bind to it are deleted.
        """
        part = self.prepared.remove(transaction)
        if part is not None and commits:
            changes = [Change(each.key, None) if self._has_lost(each, entry) else each for each in part.changes]
            self._change(changes, entry)

    def after_resolution(self, entry: Entry) -> None:
        """Delete the keys of ended leases that were locked until now."""
        if self.leases:
            self.leases.try_again()
            self.expire_leases(entry)

    def _is_held(self, key: bytes) -> bool:
        """Return whether a part locks a key, so that it cannot be deleted."""
        return bool(self.prepared.transactions) and self.prepared.holder_of(key) is not None

    def _put_for(self, key: bytes, life_ms: int, value: bytes, entry: Entry) -> Outcome:
        """Set the value of a key that expires after its life."""
        if refusal := self._expire(key, life_ms, entry):
            return refusal
        has_existed = self._pairs.exists(key)
        self._pairs.put(key, value)
        entry.changed.append((key, value))
        return has_existed

    def _expire(self, key: bytes, life_ms: int, entry: Entry) -> Busy | None:
        """Let a key expire, unless there are too many that do."""
        leases, keys_max = self.leases, self._limits.expiring_keys_max
        if leases.expiring - leases.expires(key) >= keys_max:
            return Busy(f"{keys_max:,} other keys expire, which is the limit of a partition")
        leases.detach(key)
        leases.expire(key, life_ms, entry.time_ms)
        return None

    # --- Range deletes ------------------------------------------------------------------------------------------------

    def _delete_range(self, start: bytes, limit: int, before: bytes | None, entry: Entry) -> Outcome:
        """Delete the first pairs of a range, as far as the group owns it."""
        stretch = entry.ownership.contiguous_range_of(start)
        assert stretch is not None, "the group owns the key of each write that it executes"
        ends_here = stretch.end is None or (before is not None and before <= stretch.end)
        rest = None if ends_here else stretch.end
        until = before if ends_here else stretch.end
        if self.prepared.transactions and (held := self.prepared.first_locked(start, until)) is not None:
            if held == start:
                return Locked(LOCKED)
            rest = until = held
        keys: list[bytes] = []
        limit, bytes_left = min(limit, self._deletes_left), self._delete_bytes_left
        with closing(self._pairs.pairs(start, until)) as pairs:
            for key, value in pairs:
                if len(keys) >= limit or bytes_left <= 0:
                    rest = key
                    break
                keys.append(key)
                bytes_left -= len(value)
        self._deletes_left -= len(keys)
        self._delete_bytes_left = bytes_left
        for key in keys:
            self.leases.detach(key)
            self._delete(key, entry)
        return encode_deleted(len(keys), rest)


def not_owned(ownership: Ownership) -> WrongPartition:
    """Return the error for a call about a key that the group does not own."""
    return WrongPartition(f"this group does not own the key, as of epoch {ownership.epoch}", ownership.epoch)


def _first_not_owned(checks: Checks, changes: list[Change], ownership: Ownership) -> bytes | None:
    """Return the first key of a transaction, or the start of the first range, that the group does not own."""
    for check in checks:
        stretch = ownership.contiguous_range_of(check.key)
        if stretch is None or (check.is_range and not _holds(stretch, check.before)):
            return check.key
    return next((change.key for change in changes if ownership.range_of(change.key) is None), None)


def _holds(stretch: KeyRange, before: bytes) -> bool:
    """Return whether a range that begins in this stretch also ends in it. An empty `before` stands for no end."""
    return stretch.end is None or b"" < before <= stretch.end
