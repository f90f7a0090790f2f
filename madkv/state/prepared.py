"""Replicated two-phase commit state: a participant's prepared transactions and locks, and a coordinator's commit
records.

From its PREPARE until a `Settle` resolves it, a transaction holds shared locks on its read set and exclusive locks on
its write set. Prepared transactions and commit records outlive the sessions of their clients.

Rows. Prepared transaction: `p`, id -> the value of its PREPARE; `w`, id -> the expiry watermark at its PREPARE, unless
that is 0; `u`, id -> its owner, unless that is empty. Commit record: `d`, session, sequence -> participants.

A participant can attach keys to a lease of its own group. If the lease expires first, resolution deletes these keys.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence

from sortedcontainers import SortedDict

from madkv.levels import PrepareLimits
from madkv.limits import ENTRY_BYTES_MAX, SMALL_ENTRY_BYTES
from madkv.state.listeners import Listeners
from madkv.state.owners import checked_owner
from madkv.wire.transactions import Change, ReadSet, decode_number, encode_number
from madkv.wire.two_phase import (
    PreparedTransaction,
    Step,
    TransactionId,
    decode_partitions,
    decode_prepare,
    encode_partitions,
)
from madkv.wire.writes import WRITE_BYTES

CommitId = tuple[int, int]
"""The session and sequence number of a COMMIT."""
_NUMBERS_BYTES = 16


class PreparedTransactions:
    """The prepared transactions and commit records of one group."""

    def __init__(self, limits: PrepareLimits) -> None:
        self.limits = limits
        self.transactions: dict[TransactionId, PreparedTransaction] = {}
        """The unresolved transactions. While this is empty, there are no locks to check."""
        self.commit_records: dict[CommitId, list[int]] = {}
        """The participants of each committed transaction that this group coordinates."""
        self.size_bytes = 0
        self.attaching = 0
        """The number of keys that the prepared transactions will attach to leases."""
        self.expiring = 0
        """The number of keys that the prepared transactions will give a TTL."""
        self.owners: dict[TransactionId, bytes] = {}
        """The owners of the transactions that have one (`madkv.state.owners`)."""
        self._watermarks: dict[TransactionId, int] = {}
        self._sizes: dict[TransactionId, int] = {}
        self._writers: SortedDict[bytes, TransactionId] = SortedDict()  # exclusive locks, by key
        self._readers: SortedDict[bytes, list[TransactionId]] = SortedDict()  # shared locks, by key
        self._ranges: list[tuple[bytes, bytes, TransactionId]] = []  # shared range locks; an empty end is unbounded
        self.changed_rows: dict[bytes, bytes | None] = {}
        """The rows that `take_changes` returns."""
        self.changed_bytes = 0
        self.added: Listeners[[]] = Listeners()
        """Called when a prepared transaction or commit record is added. The server must ensure that it is resolved."""
        self.on_committed: Listeners[[PreparedTransaction]] = Listeners()
        """Called with a prepared transaction whose writes have just been applied."""
        self.resolved: list[TransactionId] = []
        """The transactions resolved by the current entry."""
        self.on_resolved: Listeners[[list[TransactionId]]] = Listeners()
        """Called with the transactions that an entry has resolved. Reads that were waiting for them can be served at
        that point, before the next entry locks their keys again.
        """

    # --- Locks --------------------------------------------------------------------------------------------------------

    def writer_of(self, key: bytes) -> TransactionId | None:
        """Return the transaction that holds an exclusive lock on a key. The key cannot be read until that transaction
        is resolved.
        """
        found: TransactionId | None = self._writers.get(key)
        return found

    def writer_in(self, start: bytes, before: bytes | None) -> TransactionId | None:
        """Return a transaction that will write a key with start <= key < before. A `before` of None is unbounded."""
        key = next(self._writers.irange(start, before, (True, False)), None)
        return None if key is None else self._writers[key]

    def holder_of(self, key: bytes) -> TransactionId | None:
        """Return a transaction that holds a shared or exclusive lock on a key. The key cannot be written until that
        transaction is resolved.
        """
        found = self.writer_of(key)
        if found is None and key in self._readers:
            found = self._readers[key][0]
        if found is None:
            found = next((each for start, before, each in self._ranges if _is_within(key, start, before)), None)
        return found

    def holders_in(self, start: bytes, before: bytes, with_shared: bool) -> Iterator[TransactionId]:
        """Yield the holders of exclusive locks, and optionally of shared locks, on keys with start <= key < before."""
        yield from map(self._writers.__getitem__, self._writers.irange(start, before, (True, False)))
        if with_shared:
            for key in self._readers.irange(start, before, (True, False)):
                yield from self._readers[key]
            yield from (each for first, end, each in self._ranges if first < before and (not end or start < end))

    def first_locked(self, start: bytes, before: bytes | None) -> bytes | None:
        """Return the first locked key with start <= key < before. A `before` of None is unbounded."""
        found = [next(keys.irange(start, before, (True, False)), None) for keys in (self._writers, self._readers)]
        for read_from, read_before, _ in self._ranges:
            first = max(start, read_from)
            if (not read_before or first < read_before) and (before is None or first < before):
                found.append(first)
        return min((key for key in found if key is not None), default=None)

    def conflict(self, checks: ReadSet, changes: Iterable[Change]) -> tuple[bytes, TransactionId] | None:
        """Return the key and holder of a lock that conflicts with this read set or write set; None if there is none."""
        for check in checks:
            found = self.writer_in(check.key, check.before or None) if check.is_range else self.writer_of(check.key)
            if found is not None:
                return check.key, found
        for change in changes:
            found = self.holder_of(change.key)
            if found is not None:
                return change.key, found
        return None

    # --- Pins ---------------------------------------------------------------------------------------------------------

    def watermark_of(self, transaction: TransactionId) -> int:
        """Return the expiry watermark at a transaction's PREPARE."""
        return self._watermarks.get(transaction, 0)

    def pins(self, key: bytes, deadline: int) -> bool:
        """Return whether a key with this deadline was locked before it could expire (`madkv.state.expiry`)."""
        if not self.transactions:
            return False
        holders = [each for start, before, each in self._ranges if _is_within(key, start, before)]
        holders += self._readers.get(key, ())
        if key in self._writers:
            holders.append(self._writers[key])
        return any(self.watermark_of(each) < deadline for each in holders)

    def unlocked(self, keys: list[bytes]) -> list[bytes]:
        """Return those of the keys that no transaction locks, in any order. For many keys, this is faster than
        `holder_of`.
        """
        if not self.transactions:
            return keys
        keys = sorted(key for key in keys if key not in self._writers and key not in self._readers)
        for start, before, _ in self._ranges:
            del keys[bisect_left(keys, start) : bisect_left(keys, before) if before else None]
        return keys

    def copy_before(self, watermark_ms: int) -> "PreparedTransactions":
        """Return a copy for a read view, which later entries do not affect.

        It holds only the transactions that were prepared before this watermark, so its `pins` is valid only for
        deadlines up to the watermark.
        """
        copy = PreparedTransactions(self.limits)
        copy._watermarks = dict(self._watermarks)
        for transaction, txn in self.transactions.items():
            if self.watermark_of(transaction) < watermark_ms:
                copy._lock(txn, 0)
        return copy

    # --- Prepared transactions ----------------------------------------------------------------------------------------

    def is_full(self, txn: PreparedTransaction) -> bool:
        """Return whether preparing this transaction would exceed a limit."""
        limits = self.limits
        ranges = txn.checks.ranges
        return (
            len(self.transactions) >= limits.transactions_max
            or self.size_bytes >= limits.bytes_max
            or bool(ranges and len(self._ranges) + ranges > limits.ranges_max)
        )

    def add(self, txn: PreparedTransaction, value: bytes, watermark_ms: int) -> None:
        """Store a transaction that conflicts with no lock, and lock its keys. `value` is the value of its PREPARE."""
        self._lock(txn, len(value))
        self.added()
        self._change(b"p" + txn.transaction.encode(), value)
        if watermark_ms:
            self._watermarks[txn.transaction] = watermark_ms
            self._change(b"w" + txn.transaction.encode(), encode_number(watermark_ms))

    def set_owner(self, transaction: TransactionId, owner: bytes) -> None:
        """Set the owner of a transaction that has just been added."""
        self.owners[transaction] = owner
        self._change(b"u" + transaction.encode(), owner)

    def _lock(self, txn: PreparedTransaction, size_bytes: int) -> None:
        transaction = txn.transaction
        self.transactions[transaction] = txn
        self._sizes[transaction] = size_bytes
        self.size_bytes += size_bytes
        self.attaching += sum(change.attaches for change in txn.changes)
        self.expiring += sum(change.ttl_ms > 0 for change in txn.changes)
        for change in txn.changes:
            self._writers[change.key] = transaction
        for check in txn.checks:
            if check.is_range:
                self._ranges.append((check.key, check.before, transaction))
            else:
                self._readers.setdefault(check.key, []).append(transaction)

    def remove(self, transaction: TransactionId) -> PreparedTransaction | None:
        """Remove and return a prepared transaction, releasing its locks. Return None if it is unknown."""
        txn = self.transactions.pop(transaction, None)
        if txn is None:
            return None
        for change in txn.changes:
            self._writers.pop(change.key, None)
        if any(check.is_range for check in txn.checks):
            self._ranges = [each for each in self._ranges if each[2] != transaction]
        for check in txn.checks:
            if not check.is_range:
                readers = self._readers[check.key]
                readers.remove(transaction)
                if not readers:
                    del self._readers[check.key]
        self.size_bytes -= self._sizes.pop(transaction)
        self.attaching -= sum(change.attaches for change in txn.changes)
        self.expiring -= sum(change.ttl_ms > 0 for change in txn.changes)
        self._change(b"p" + transaction.encode(), None)
        if self._watermarks.pop(transaction, 0):
            self._change(b"w" + transaction.encode(), None)
        if self.owners.pop(transaction, b""):
            self._change(b"u" + transaction.encode(), None)
        self.resolved.append(transaction)
        return txn

    def notify_resolved(self) -> None:
        """Call `on_resolved`. All of the entry's changes must be visible by now."""
        resolved, self.resolved = self.resolved, []
        self.on_resolved(resolved)

    def divided(self, steps: Sequence[Step]) -> Iterator[tuple[Step, ...]]:
        """Split steps into batches small enough for one entry, since applying an entry blocks the replica.

        Its flush must also fit into the reserve of a full disk.
        """
        batch: list[Step] = []
        size_bytes = key_bytes = 0
        for step in steps:
            own_bytes = self._sizes.get(step[1], 0)
            if step[1] in self._watermarks:  # its resolution may search what it has read for overdue keys
                own_bytes += self.transactions[step[1]].checks.read_bytes
            changes = self.transactions[step[1]].changes if step[1] in self.transactions else ()
            own_key_bytes = sum([WRITE_BYTES + len(change.key) for change in changes])
            if batch and (size_bytes + own_bytes > ENTRY_BYTES_MAX or key_bytes + own_key_bytes > SMALL_ENTRY_BYTES):
                yield tuple(batch)
                batch, size_bytes, key_bytes = [], 0, 0
            batch.append(step)
            size_bytes, key_bytes = size_bytes + own_bytes, key_bytes + own_key_bytes
        if batch:
            yield tuple(batch)

    # --- Commit records -----------------------------------------------------------------------------------------------

    def decide(self, commit_id: CommitId, partitions: list[int]) -> None:
        """Record that a transaction has committed. The record is kept until all participants have resolved it."""
        self.commit_records[commit_id] = partitions
        self.added()
        self._change(_commit_key(commit_id), encode_partitions(partitions))

    def forget(self, commit_id: CommitId) -> None:
        """Delete a commit record, if present."""
        if self.commit_records.pop(commit_id, None) is not None:
            self._change(_commit_key(commit_id), None)

    # --- Rows ---------------------------------------------------------------------------------------------------------

    def adopt(self, other: "PreparedTransactions") -> None:
        """Take over the state of an instance loaded from a snapshot, keeping the callbacks."""
        callbacks = {"added": self.added, "on_committed": self.on_committed, "on_resolved": self.on_resolved}
        self.__dict__.update(other.__dict__ | callbacks)

    def _change(self, key: bytes, row: bytes | None) -> None:
        self.changed_rows[key] = row
        self.changed_bytes += len(row or b"")

    def take_changes(self) -> dict[bytes, bytes | None]:
        """Return the rows changed since the last call. A deleted row has the value None."""
        rows, self.changed_rows, self.changed_bytes = self.changed_rows, {}, 0
        return rows

    @staticmethod
    def is_row(key: bytes) -> bool:
        """Return whether this key in the session table belongs to a prepared transaction or commit record."""
        return key[:1] in (b"p", b"w", b"u", b"d")

    @staticmethod
    def of(rows: Iterable[tuple[bytes, bytes]], limits: PrepareLimits) -> "PreparedTransactions":
        """Load an instance from its rows. Raises ValueError for rows that `take_changes` did not produce."""
        prepared = PreparedTransactions(limits)
        for key, row in rows:
            if key[:1] == b"p":
                txn = decode_prepare(row)
                if txn.transaction != TransactionId.decode(key[1:]):
                    raise ValueError("a prepared transaction is stored under another transaction's id")
                if prepared.conflict(txn.checks, txn.changes) is not None:
                    raise ValueError("two prepared transactions lock the same key")
                prepared._lock(txn, len(row))
            elif key[:1] == b"w":
                prepared._watermarks[TransactionId.decode(key[1:])] = decode_number(row)
            elif key[:1] == b"u":
                prepared.owners[TransactionId.decode(key[1:])] = checked_owner(row)
            elif len(key) == 1 + _NUMBERS_BYTES:
                prepared.commit_records[int.from_bytes(key[1:9]), int.from_bytes(key[9:])] = decode_partitions(row)
            else:
                raise ValueError(f"a transaction row has the invalid key {key!r}")
        if not prepared.owners.keys() <= prepared.transactions.keys() or b"" in prepared.owners.values():
            raise ValueError("the row of a transaction's owner is empty, or belongs to no prepared transaction")
        return prepared


def _commit_key(commit_id: CommitId) -> bytes:
    session, number = commit_id
    return b"d" + session.to_bytes(8) + number.to_bytes(8)


def _is_within(key: bytes, start: bytes, before: bytes) -> bool:
    """Return whether start <= key < before. An empty `before` is unbounded."""
    return start <= key and (not before or key < before)
