"""Parts of transactions across groups, the keys that they lock, and the decisions that parts elsewhere still need.

A part locks what it has read against writes, and what it will write against everything, from its PREPARE until a
`Settle` ends it. Parts and decisions do not depend on the sessions of their clients.

Rows. A part: `p`, id -> the value of its PREPARE. A decision to commit: `d`, session, number -> the groups with parts.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

from sortedcontainers import SortedDict

from madkv.levels import PrepareLimits
from madkv.limits import ENTRY_BYTES_MAX
from madkv.wire.transactions import Change, Checks
from madkv.wire.two_phase import (
    PreparedTransaction,
    Step,
    TransactionId,
    decode_partitions,
    decode_prepare,
    encode_partitions,
)

CommitId = tuple[int, int]
"""The session and the number of a COMMIT."""
_NUMBERS_BYTES = 16


class PreparedTransactions:
    """All parts and decisions of one group."""

    def __init__(self, limits: PrepareLimits) -> None:
        self.limits = limits
        self.transactions: dict[TransactionId, PreparedTransaction] = {}
        """While there are none, no other attribute has to be looked at."""
        self.commit_records: dict[CommitId, list[int]] = {}
        """The committed transactions that have parts in these groups."""
        self.size_bytes = 0
        self.attaching = 0
        """How many keys the parts will bind to leases."""
        self._sizes: dict[TransactionId, int] = {}
        self._writers: SortedDict[bytes, TransactionId] = SortedDict()  # by the keys that parts will write
        self._readers: SortedDict[bytes, list[TransactionId]] = SortedDict()  # by the keys that parts have read
        self._ranges: list[tuple[bytes, bytes, TransactionId]] = []  # that parts have read; an empty end is no end
        self.changed_rows: dict[bytes, bytes | None] = {}
        """The rows that `take_changes` returns."""
        self.changed_bytes = 0
        self.added: Callable[[], None] = _nothing
        """Called when a part or a decision is added. The server has to make sure that it will end."""
        self.has_ended: list[TransactionId] = []
        """The parts that the present entry has ended."""
        self.ended: Callable[[list[TransactionId]], None] = _ignore
        """Called after an entry that has ended these parts. A read that has waited for one can be answered then, before
        the next entry locks the key again."""

    # --- Locks --------------------------------------------------------------------------------------------------------

    def writer_of(self, key: bytes) -> TransactionId | None:
        """Return the transaction that will write a key. Until it ends, the key cannot be read."""
        found: TransactionId | None = self._writers.get(key)
        return found

    def writer_in(self, start: bytes, before: bytes | None) -> TransactionId | None:
        """Return a transaction that will write a key with start <= key < before. None as `before`: no end."""
        key = next(self._writers.irange(start, before, (True, False)), None)
        return None if key is None else self._writers[key]

    def holder_of(self, key: bytes) -> TransactionId | None:
        """Return a transaction that has read a key or will write it. Until it ends, the key cannot be written."""
        found = self.writer_of(key)
        if found is None and key in self._readers:
            found = self._readers[key][0]
        if found is None:
            found = next((each for start, before, each in self._ranges if _is_within(key, start, before)), None)
        return found

    def first_locked(self, start: bytes, before: bytes | None) -> bytes | None:
        """Return the first key with start <= key < before that cannot be written. None as `before`: no end."""
        found = [next(keys.irange(start, before, (True, False)), None) for keys in (self._writers, self._readers)]
        for read_from, read_before, _ in self._ranges:
            first = max(start, read_from)
            if (not read_before or first < read_before) and (before is None or first < before):
                found.append(first)
        return min((key for key in found if key is not None), default=None)

    def conflict(self, checks: Checks, changes: Iterable[Change]) -> tuple[bytes, TransactionId] | None:
        """Return a lock that prevents these reads and changes: its key and its transaction. None if all are free."""
        for check in checks:
            found = self.writer_in(check.key, check.before or None) if check.is_range else self.writer_of(check.key)
            if found is not None:
                return check.key, found
        for change in changes:
            found = self.holder_of(change.key)
            if found is not None:
                return change.key, found
        return None

    # --- Parts --------------------------------------------------------------------------------------------------------

    def is_full(self, part: PreparedTransaction) -> bool:
        """Return whether there is no place for another part like this one."""
        limits = self.limits
        ranges = sum(check.is_range for check in part.checks)
        return (
            len(self.transactions) >= limits.transactions_max
            or self.size_bytes >= limits.bytes_max
            or bool(ranges and len(self._ranges) + ranges > limits.ranges_max)
        )

    def add(self, part: PreparedTransaction, value: bytes) -> None:
        """Keep a part whose locks are free. `value` is that of its PREPARE."""
        self._lock(part, len(value))
        self.added()
        self._change(b"p" + part.transaction.encode(), value)

    def _lock(self, part: PreparedTransaction, size_bytes: int) -> None:
        transaction = part.transaction
        self.transactions[transaction] = part
        self._sizes[transaction] = size_bytes
        self.size_bytes += size_bytes
        self.attaching += sum(change.attaches for change in part.changes)
        for change in part.changes:
            self._writers[change.key] = transaction
        for check in part.checks:
            if check.is_range:
                self._ranges.append((check.key, check.before, transaction))
            else:
                self._readers.setdefault(check.key, []).append(transaction)

    def remove(self, transaction: TransactionId) -> PreparedTransaction | None:
        """Remove a part with its locks, and return it. None if it is not here."""
        part = self.transactions.pop(transaction, None)
        if part is None:
            return None
        for change in part.changes:
            self._writers.pop(change.key, None)
        if any(check.is_range for check in part.checks):
            self._ranges = [each for each in self._ranges if each[2] != transaction]
        for check in part.checks:
            if not check.is_range:
                readers = self._readers[check.key]
                readers.remove(transaction)
                if not readers:
                    del self._readers[check.key]
        self.size_bytes -= self._sizes.pop(transaction)
        self.attaching -= sum(change.attaches for change in part.changes)
        self._change(b"p" + transaction.encode(), None)
        self.has_ended.append(transaction)
        return part

    def tell(self) -> None:
        """Call `ended`, when all changes of the entry can be seen."""
        ended, self.has_ended = self.has_ended, []
        self.ended(ended)

    def divided(self, steps: Sequence[Step]) -> Iterator[tuple[Step, ...]]:
        """Divide steps into some that one entry can make, since a replica does nothing else meanwhile."""
        some: list[Step] = []
        size_bytes = 0
        for step in steps:
            own_bytes = self._sizes.get(step[1], 0)
            if some and size_bytes + own_bytes > ENTRY_BYTES_MAX:
                yield tuple(some)
                some, size_bytes = [], 0
            some.append(step)
            size_bytes += own_bytes
        if some:
            yield tuple(some)

    # --- Decisions ----------------------------------------------------------------------------------------------------

    def decide(self, decision: CommitId, partitions: list[int]) -> None:
        """Remember that a transaction has committed, until all its parts have ended."""
        self.commit_records[decision] = partitions
        self.added()
        self._change(_decision_key(decision), encode_partitions(partitions))

    def forget(self, decision: CommitId) -> None:
        """Forget a decision, if it is here."""
        if self.commit_records.pop(decision, None) is not None:
            self._change(_decision_key(decision), None)

    # --- Rows ---------------------------------------------------------------------------------------------------------

    def adopt(self, other: "PreparedTransactions") -> None:
        """Become the same as a new object, whose rows have come from a snapshot."""
        self.__dict__.update({**other.__dict__, "added": self.added, "ended": self.ended})

    def _change(self, key: bytes, row: bytes | None) -> None:
        self.changed_rows[key] = row
        self.changed_bytes += len(row or b"")

    def take_changes(self) -> dict[bytes, bytes | None]:
        """Return the rows that have changed since the last call. The value of a removed row is None."""
        rows, self.changed_rows, self.changed_bytes = self.changed_rows, {}, 0
        return rows

    @staticmethod
    def is_row(key: bytes) -> bool:
        """Return whether a row in the table of sessions belongs to a part or a decision, judging by its key."""
        return key[:1] in (b"p", b"d")

    @staticmethod
    def of(rows: Iterable[tuple[bytes, bytes]], limits: PrepareLimits) -> "PreparedTransactions":
        """Return the parts and decisions in these rows. Raises ValueError for rows that `take_changes` did not make."""
        prepared = PreparedTransactions(limits)
        for key, row in rows:
            if key[:1] == b"p":
                part = decode_prepare(row)
                if part.transaction != TransactionId.decode(key[1:]):
                    raise ValueError("a part of a transaction has the row of another one")
                if prepared.conflict(part.checks, part.changes) is not None:
                    raise ValueError("two parts of transactions lock the same key")
                prepared._lock(part, len(row))
            elif len(key) == 1 + _NUMBERS_BYTES:
                prepared.commit_records[int.from_bytes(key[1:9]), int.from_bytes(key[9:])] = decode_partitions(row)
            else:
                raise ValueError(f"a row of transactions has the invalid key {key!r}")
        return prepared


def _nothing() -> None:
    """Do nothing: no server has to end parts."""


def _ignore(transactions: list[TransactionId]) -> None:
    """Do nothing: no calls wait for parts."""


def _decision_key(decision: CommitId) -> bytes:
    session, number = decision
    return b"d" + session.to_bytes(8) + number.to_bytes(8)


def _is_within(key: bytes, start: bytes, before: bytes) -> bool:
    """Return whether start <= key < before. An empty `before` stands for no end."""
    return start <= key and (not before or key < before)
