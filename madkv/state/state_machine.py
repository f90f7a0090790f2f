"""The state machine: `apply` defines what each operation does to the pairs, sessions and leases of a group.

It is deterministic: the same operations with the same indexes and times produce the same pairs, sessions and outcomes
on every replica, and after every restart.
"""

from collections.abc import Iterable, Mapping

from madkv.errors import InvalidArgument, Locked, MadKVError, UnknownSession, WrongPartition
from madkv.levels import (
    LEASE_LIMITS,
    LEVEL_KEY,
    PREPARE_LIMITS,
    SESSION_LIMITS,
    LeaseLimits,
    PrepareLimits,
    SessionLimits,
    decode_level,
    encode_level,
)
from madkv.ranges import EVERYTHING, KeyRange, Ownership
from madkv.state.executor import LOCKED, Entry, Executor, Pairs, not_owned
from madkv.state.leases import Leases, is_row
from madkv.state.operations import (
    CloseSession,
    OpenSession,
    Operation,
    Outcome,
    Own,
    RaiseLevel,
    Result,
    Settle,
    Tick,
    WriteBatch,
)
from madkv.state.prepared import PreparedTransactions
from madkv.state.session_rows import OWNERSHIP_KEY, TIME_KEY, decode_time, encode_time
from madkv.state.sessions import Sessions
from madkv.state.watch_history import Change, WatchHistory
from madkv.wire.transactions import Verdict, encode_verdict
from madkv.wire.two_phase import FORGET, QUERY_STATUS, RESOLVE_COMMIT, TransactionId
from madkv.wire.writes import COMMIT, DELETE, PUT, SWAP, Writes

Decoded = tuple[Sessions, Leases, PreparedTransactions, int, Ownership, int]
"""Sessions, leases, parts of transactions, time, ownership and format level."""
_NEVER = encode_verdict(Verdict(conflict=b""))
"""The answer to a COMMIT that will not be executed, because a part has asked before it came."""
_DONE = encode_verdict(Verdict())[:1]
TICK_MS = 1000
"""How often the group's time advances while there are leases, even without other entries."""


class StateMachine:
    """Pairs, sessions, leases and ownership of one group. They change only in `apply`."""

    def __init__(
        self,
        pairs: Pairs,
        first_ownership: Ownership = EVERYTHING,
        session_limits: Mapping[int, SessionLimits] = SESSION_LIMITS,
        lease_limits: LeaseLimits = LEASE_LIMITS,
        prepare_limits: PrepareLimits = PREPARE_LIMITS,
    ) -> None:
        """`first_ownership` applies until an operation changes it. `session_limits` has the limits by level."""
        self._pairs = pairs
        self._session_limits = session_limits
        self.level = 1
        """The group's format level, as of `last_applied`. It never decreases."""
        self._sessions = Sessions(session_limits[1])
        self._executor = Executor(pairs, lease_limits, prepare_limits)
        self.leases = self._executor.leases
        """The group's leases, for reading only."""
        self.prepared = self._executor.prepared
        """The group's parts of transactions across groups, for reading only. It is always the same object."""
        self._ownership_changed = False
        self._first_ownership = first_ownership
        self.ownership = first_ownership
        """The ranges that the group owns, as of `last_applied`."""
        self.time_ms = 0
        """The group's time: the latest that an applied operation has carried. It never goes back."""
        self.last_applied = 0
        """The index of the last applied entry. It grows by one."""
        self.history = WatchHistory()
        """The latest changes of the pairs, for watchers."""
        self._changed: list[Change] = []  # made by the entry that is being applied

    def apply(self, index: int, time_ms: int, operation: Operation) -> Result:
        """Execute the operation at `index`, which must follow `last_applied`.

        `time_ms` is the group's time by the clock of the leader that proposed it. Sessions and leases expire by this
        time alone. A new leader may not have applied the latest time yet, and may send an earlier one.
        """
        assert index == self.last_applied + 1, f"entry {index} does not follow {self.last_applied}"
        self.last_applied = index
        if time_ms > self.time_ms:
            self.time_ms = time_ms
            self._sessions.expire(time_ms)
            if self.leases:
                self._executor.expire_leases(self._entry)
        result: Result
        if isinstance(operation, WriteBatch):
            result = []
            for writes in operation:
                is_owned = self.ownership is EVERYTHING or self._owns_all(writes)
                result += self._execute(writes) if is_owned else self._execute_owned(writes)
        else:
            result = self._perform(index, operation)
        if self._changed:
            self.history.add(index, self._changed)
            self._changed = []
        if self.prepared.has_ended:
            self.prepared.tell()
        return result

    def _perform(self, index: int, operation: Operation) -> Outcome:
        """Execute an operation that is not a write."""
        if isinstance(operation, OpenSession):
            return self._sessions.open(operation.client_id, index, self.time_ms)
        if isinstance(operation, CloseSession):
            self._sessions.close(operation.session)
            return None
        if isinstance(operation, RaiseLevel):
            self._set_level(max(self.level, operation.level))
            return None
        if isinstance(operation, Tick):
            return None
        if isinstance(operation, Settle):
            answers = bytes([self._settle(*step) for step in operation.steps])
            self._executor.after_resolution(self._entry)
            return answers
        assert isinstance(operation, Own)
        if operation.ownership.epoch > self.ownership.epoch:
            self.ownership = operation.ownership
            self._ownership_changed = True
            self.history.added(None)
        return None

    def _settle(self, action: int, transaction: TransactionId) -> bool:
        """Do one step that ends a transaction. Return whether it has committed, for QUERY_STATUS."""
        _, session, sequence = transaction
        if action == QUERY_STATUS:
            # If its COMMIT was not executed, it will now be answered with a conflict.
            if (session, sequence) in self.prepared.commit_records:
                return True
            answer = self._sessions.forbid(session, sequence, _NEVER, self.time_ms)
            return isinstance(answer, bytes) and answer[:1] == _DONE
        if action == FORGET:
            self.prepared.forget((session, sequence))
        else:
            self._executor.resolve(transaction, action == RESOLVE_COMMIT, self._entry)
        return False

    @property
    def _entry(self) -> Entry:
        return Entry(self.last_applied, self.time_ms, self.ownership, self._changed)

    @property
    def tick_due_ms(self) -> int | None:
        """The group's time at which it needs another entry so that leases can end. None if there are no leases."""
        next_expiry_ms = self.leases.next_expiry_ms
        return None if next_expiry_ms is None else min(next_expiry_ms, self.time_ms + TICK_MS)

    def _set_level(self, level: int) -> None:
        self.level = level
        self._sessions.limits = self._session_limits[level]
        self._executor.level = level

    def skip(self, index: int) -> None:
        """Note that an entry without an operation was passed."""
        assert index == self.last_applied + 1, f"entry {index} does not follow {self.last_applied}"
        self.last_applied = index

    def misplaced(self, key: bytes) -> WrongPartition | None:
        """Return an error if the group does not own this key as of `last_applied`, otherwise None."""
        if self.ownership is EVERYTHING or self.ownership.range_of(key) is not None:
            return None
        return not_owned(self.ownership)

    def recorded(self, writes: Writes) -> list[Outcome] | None:
        """Return the outcomes of writes that were all executed before, otherwise None."""
        return self._sessions.recorded(writes)

    def take_changes(self) -> dict[bytes, bytes | None]:
        """Return the rows that have changed since the last call, but not pairs. The value of a removed row is None."""
        rows = self._sessions.take_changes()
        rows.update(self.leases.take_changes())
        rows.update(self.prepared.take_changes())
        rows[TIME_KEY] = encode_time(self.time_ms)
        if self._ownership_changed:
            rows[OWNERSHIP_KEY] = self.ownership.encode()
            self._ownership_changed = False
        if self.level > 1:
            rows[LEVEL_KEY] = encode_level(self.level)
        return rows

    def has_changed(self, rows: int, size_bytes: int) -> bool:
        """Return whether `take_changes` would return about so many rows or bytes."""
        prepared = self.prepared
        return (
            self._sessions.has_changed(rows, size_bytes)
            or len(self.leases.changed_rows) + len(prepared.changed_rows) >= rows
            or prepared.changed_bytes >= size_bytes
        )

    def decode_rows(self, rows: Iterable[tuple[bytes, bytes]]) -> Decoded:
        """Return the state in these rows, for `restore`. Any thread may call this, since there may be many rows.

        Raises ValueError if a row is invalid.
        """
        table = dict(rows)
        time_row, ownership_row = table.pop(TIME_KEY, None), table.pop(OWNERSHIP_KEY, None)
        level = decode_level(table.pop(LEVEL_KEY, None))
        time_ms = 0 if time_row is None else decode_time(time_row)
        ownership = self._first_ownership if ownership_row is None else Ownership.decode(ownership_row)
        leases = Leases.of([(key, table.pop(key)) for key in list(filter(is_row, table))])
        parts = [(key, table.pop(key)) for key in list(filter(PreparedTransactions.is_row, table))]
        sessions = Sessions.of(table.items(), self._session_limits[level])
        return sessions, leases, PreparedTransactions.of(parts, self.prepared.limits), time_ms, ownership, level

    def restore(self, decoded: Decoded, last_applied: int) -> None:
        """Adopt a decoded state. The pairs must already be those of `last_applied`."""
        self._sessions, self.leases, parts, self.time_ms, self.ownership, level = decoded
        self._executor.leases = self.leases
        self.prepared.adopt(parts)
        self._set_level(level)
        self._ownership_changed = False
        self.last_applied = last_applied
        self.history.clear(last_applied)

    def _execute_owned(self, writes: Writes) -> list[Outcome]:
        """Execute those of the writes whose keys the group owns.

        The refusal of the others leaves no record, so that the group that owns the key can execute the call.
        """
        refusals = [self.misplaced(key) for _, _, key, _ in writes.writes]
        owned = [write for write, refusal in zip(writes.writes, refusals, strict=True) if refusal is None]
        outcomes = iter(self._execute(Writes(writes.session, writes.floor, owned)) if owned else ())
        return [next(outcomes) if refusal is None else refusal for refusal in refusals]

    def _owns_all(self, writes: Writes) -> bool:
        """Return whether the group owns all these keys."""
        held: KeyRange | None = None
        for _, _, key, _ in writes.writes:
            if held is None or key < held.start or (held.end is not None and key >= held.end):
                held = self.ownership.range_of(key)
                if held is None:
                    return False
        return True

    def _execute(self, writes: Writes) -> list[Outcome]:
        """Execute those of the writes that have not been executed before."""
        sessions, pairs, now_ms, changed = self._sessions, self._pairs, self.time_ms, self._changed
        leases, parts = self.leases, self.prepared.transactions
        bound = leases.attached
        session = sessions.admit(writes, now_ms) if writes.session else None
        if isinstance(session, UnknownSession):
            return [session] * len(writes.writes)
        outcomes: list[Outcome] = []
        for kind, sequence, key, value in writes.writes:
            if session is not None:
                record = session.records.get(sequence)
                if record is not None:
                    is_same = record.key == key or (kind == COMMIT and not record.key)  # see `_settle`
                    outcomes.append(record.outcome if is_same else _is_another(sequence))
                    continue
                refusal = sessions.refuse(session, sequence, now_ms)
                if refusal is not None:
                    outcomes.append(refusal)
                    continue
            if parts and kind <= DELETE and self.prepared.holder_of(key) is not None:
                outcomes.append(Locked(LOCKED))
                continue
            if bound and kind <= DELETE:
                leases.detach(key)
            outcome: Outcome
            if kind == PUT:
                outcome = pairs.exists(key)
                pairs.put(key, value)
                changed.append((key, value))
            elif kind == SWAP:
                outcome = pairs.get(key)
                pairs.put(key, value)
                changed.append((key, value))
            elif kind == DELETE:
                outcome = pairs.delete(key)
                if outcome:
                    changed.append((key, None))
            else:
                outcome = self._executor.execute(kind, key, value, self._entry, (writes.session, sequence))
                if isinstance(outcome, MadKVError):  # It was not executed, so the client may send it again.
                    outcomes.append(outcome)
                    continue
            if session is not None:
                sessions.record(writes.session, session, sequence, key, outcome)
            outcomes.append(outcome)
        return outcomes


def _is_another(sequence: int) -> InvalidArgument:
    return InvalidArgument(f"call {sequence} was already made with another key")
