"""Client sessions, which make writes idempotent by deduplicating retries.

A committed operation opens a session, and its log index identifies it, so a client's new session cannot be mistaken for
its expired one. Each write carries (session, sequence, floor). Its outcome is recorded when it executes, and a retry is
answered from the record. Below the floor, records are dropped and requests are rejected. This is the client table of
Ongaro's dissertation, section 6.3, extended to concurrent requests as in RIFL (Lee et al., 2015).

Everything here depends only on the applied operations and their timestamps, so replicas never diverge.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter

import attrs

from madkv.errors import Busy, InvalidArgument, MadKVError, StaleCall, UnknownSession
from madkv.levels import SessionLimits
from madkv.raft.values import value_class
from madkv.state.operations import Outcome
from madkv.state.session_rows import (
    decode_record,
    decode_session,
    decode_session_owner,
    encode_record,
    encode_session,
    record_key,
    session_key,
    split_key,
)
from madkv.wire.writes import Writes

RECORD_OVERHEAD_BYTES = 200
"""The approximate memory of one record, excluding its key and outcome. It determines when limits are reached, so it is
the same at every level and must never change.
"""
_size_of = attrgetter("size_bytes")


@value_class
class Record:
    """The outcome of an executed write. It includes the key, because records must move together with their key
    range.
    """

    key: bytes
    outcome: Outcome
    size_bytes: int
    """The size charged against the record limits."""

    @classmethod
    def of(cls, key: bytes, outcome: Outcome) -> "Record":
        """Create a record, computing its size."""
        outcome_bytes = len(outcome) if isinstance(outcome, bytes) else 0
        return cls(key, outcome, RECORD_OVERHEAD_BYTES + len(key) + outcome_bytes)


@attrs.define
class Session:
    """One client's session. `floor` never decreases, and no record has a lower sequence number."""

    client_id: bytes
    floor: int
    last_write_ms: int
    """The time of the last write that was not a retry, or the opening time before the first write."""
    owner: bytes = b""
    """See `madkv.state.owners`."""
    records: dict[int, Record] = attrs.Factory(dict)
    record_bytes: int = 0
    stored: frozenset[int] | None = None
    """The sequence numbers of the records that have rows, or None if the session itself has no row. Most records are
    dropped before the next flush, and are never stored.
    """


class Sessions:
    """All sessions of one group, with limits on their number, their outstanding requests and the total record size."""

    def __init__(self, limits: SessionLimits) -> None:
        self.limits = limits
        """The limits of the group's format level. Changes take effect with the next entry."""
        # Both are ordered by `last_write_ms`, least recently active first.
        self._unused: OrderedDict[int, Session] = OrderedDict()  # sessions without a write so far
        self._by_index: OrderedDict[int, Session] = OrderedDict()  # all the others
        # A second index of the sessions with records, bucketed by the bit length of `record_bytes`, which rarely
        # changes.
        self._by_size: defaultdict[int, OrderedDict[int, Session]] = defaultdict(OrderedDict)
        self._index_of: dict[bytes, int] = {}
        self.record_bytes = 0
        self._reset_changes()

    def __len__(self) -> int:
        return len(self._by_index) + len(self._unused)

    def expire(self, now_ms: int) -> None:
        """Close sessions that have been idle for too long. Sessions that never had a write have a shorter TTL.

        One entry closes a bounded number of sessions. Later entries close the rest.
        """
        limits = self.limits
        self._close_all_idle(limits.unused_ms, limits.life_ms, now_ms, limits.rows_expired_max)

    def _close_all_idle(self, unused_ttl_ms: int, used_ttl_ms: int, now_ms: int, rows_max: int) -> int:
        """Run `_close_idle` on the unused sessions, and then on the others."""
        for sessions, ttl_ms in (self._unused, unused_ttl_ms), (self._by_index, used_ttl_ms):
            if sessions and next(iter(sessions.values())).last_write_ms + ttl_ms < now_ms:  # rarely true
                rows_max = self._close_idle(sessions, ttl_ms, now_ms, rows_max)
        return rows_max

    def _close_idle(self, sessions: OrderedDict[int, Session], ttl_ms: int, now_ms: int, rows_max: int) -> int:
        """Close sessions that have been idle for longer than `ttl_ms`, least recently active first.

        Stop after about `rows_max` rows, and return the remaining budget. Sessions with equal timestamps are closed
        together, because their relative order is not replicated state and may differ between replicas.
        """
        last_ms = -1
        while sessions:
            index, session = next(iter(sessions.items()))
            if session.last_write_ms + ttl_ms >= now_ms or (rows_max <= 0 and session.last_write_ms != last_ms):
                break
            last_ms = session.last_write_ms
            rows_max -= 1 + len(session.records)
            self.close(index)
        return rows_max

    def _close_largest(self, bytes_max: int, ttl_ms: int, now_ms: int) -> bool:
        """Close sessions that have been idle for longer than `ttl_ms`, largest first.

        Stop once the records total less than `bytes_max` bytes, and return whether they do. The number of rows is
        bounded as in `expire`.
        """
        rows_left = self.limits.rows_expired_max
        for size in sorted(self._by_size, reverse=True):
            while self.record_bytes >= bytes_max and rows_left > 0:
                rows = 1 - self._close_idle(self._by_size[size], ttl_ms, now_ms, 1)
                if not rows:
                    break
                rows_left -= rows
        return self.record_bytes < bytes_max

    def open(self, client_id: bytes, index: int, now_ms: int, owner: bytes = b"") -> int | Busy:
        """Return the client's existing session, or a new one identified by `index`. Return Busy if there are too
        many.
        """
        existing = self._index_of.get(client_id)
        if existing is not None:
            if existing in self._unused:  # once a session has written, only writes count as activity; see `admit`
                self._touch(existing, self._unused[existing], now_ms)
            return existing
        # At the limit, evict idle sessions early. Otherwise dead clients would keep others from writing until their
        # sessions expired.
        limits = self.limits
        if (
            len(self) >= limits.sessions_max
            and self._close_all_idle(limits.first_write_ms, limits.unused_ms, now_ms, 1) == 1
        ):
            return Busy(f"all {limits.sessions_max:,} sessions are in use")
        self._unused[index] = Session(client_id, floor=1, last_write_ms=now_ms, owner=owner)
        self._index_of[client_id] = index
        self._changed.add(index)
        return index

    def close(self, index: int) -> None:
        """Remove a session and its records, if it exists."""
        session = self._by_index.pop(index, None) or self._unused.pop(index, None)
        if session is not None:
            del self._index_of[session.client_id]
            self._forget(index, session, list(session.records))
            self._changed.discard(index)
            if session.stored is not None:
                self._closed[index] = session.stored

    def get(self, index: int) -> Session | None:
        """Return a session, or None if it is not open."""
        return self._find(index)[0]

    def owner_of(self, index: int) -> bytes | None:
        """Return a session's owner, which may be empty; None if there is no such session."""
        session = self.get(index)
        return None if session is None else session.owner

    def close_owned(self, is_closed: Callable[[bytes], bool]) -> None:
        """Close all sessions of the owners for which `is_closed` is true."""
        owners = {index: each.owner for sessions in (self._by_index, self._unused) for index, each in sessions.items()}
        closed = set(filter(is_closed, set(owners.values())))
        for index, owner in owners.items():
            if owner in closed:
                self.close(index)

    def excess(self, bytes_max: int, before_ms: int) -> Iterator[int]:
        """Yield sessions that were last active before `before_ms`, until the others total at most `bytes_max` bytes."""
        size_bytes = self.record_bytes + RECORD_OVERHEAD_BYTES * len(self)
        for sessions in self._unused, self._by_index:
            for index, session in sessions.items():
                if size_bytes <= bytes_max or session.last_write_ms >= before_ms:
                    break
                size_bytes -= session.record_bytes + RECORD_OVERHEAD_BYTES
                yield index

    def admit(self, writes: Writes, now_ms: int) -> Session | UnknownSession:
        """Return the session that these writes belong to, after raising its floor to the floor that they carry."""
        unused = self._unused.pop(writes.session, None)
        if unused is not None:
            self._by_index[writes.session] = unused
        session = self._by_index.get(writes.session)
        if session is None:
            return UnknownSession(f"session {writes.session} is not open here: it has expired or was closed")
        # Retries do not count as activity: they cost a client nothing, and would pin its records forever.
        records = session.records
        is_retry = writes.floor <= session.floor and all(sequence in records for _, sequence, _, _ in writes.writes)
        if writes.floor > session.floor:
            below: Iterable[int] = range(session.floor, writes.floor)
            if writes.floor - session.floor > len(records):  # The floor may jump by any distance.
                below = [sequence for sequence in records if sequence < writes.floor]
            self._forget(writes.session, session, below)
            session.floor = writes.floor
        if not is_retry:
            self._touch(writes.session, session, now_ms)
        return session

    def refuse(self, session: Session, sequence: int, now_ms: int) -> MadKVError | None:
        """Return the error that prevents an unrecorded write from executing now. If there is none, the caller must
        execute the write and call `record`.
        """
        limits = self.limits
        if sequence < session.floor:
            return StaleCall(f"call {sequence} is below the session's floor, {session.floor}")
        if sequence >= session.floor + limits.calls_max:
            return InvalidArgument(f"more than {limits.calls_max:,} calls in flight in one session")
        # When record space is exhausted, sessions whose records are small may continue. Each session's oldest request
        # may also execute, because the floor cannot rise until that request completes. If it were rejected, a session
        # that had filled the space with later requests could never free it.
        bytes_max = limits.record_bytes_max
        is_full = self.record_bytes >= bytes_max and not self._close_largest(bytes_max, limits.unused_ms, now_ms)
        own_bytes_max = limits.own_record_bytes_min if is_full else limits.own_record_bytes_max
        if (session.record_bytes >= own_bytes_max and sequence != session.floor) or (
            is_full and not self._close_largest(2 * bytes_max, 0, now_ms)
        ):
            return Busy("too many recorded answers: try again when earlier calls have been answered")
        return None

    def record(self, index: int, session: Session, sequence: int, key: bytes, outcome: Outcome) -> None:
        """Record the outcome of an executed write."""
        record = session.records[sequence] = Record.of(key, outcome)
        size_bytes = record.size_bytes
        self._add_record_bytes(index, session, size_bytes)
        self._new_record_bytes += size_bytes
        self._record_rows += 1

    def in_lockstep(self, writes: Writes) -> Session | None:
        """Return the session if this is the next write of a client that makes one call at a time; otherwise None.

        Such a write is no retry, and `refuse` would let it pass. Execute it, and then call `advance`.
        """
        session = self._by_index.get(writes.session)
        if (
            session is not None
            and len(writes.writes) == 1
            and writes.writes[0][1] == writes.floor == session.floor + 1
            and len(session.records) == 1
            and session.floor in session.records
            and self.record_bytes < self.limits.record_bytes_max
        ):
            return session
        return None

    def advance(self, index: int, session: Session, record: Record, now_ms: int) -> None:
        """Replace the only record of a session that is in lockstep.

        This must have exactly the effect of `admit` and `record`, which replicas of older versions call instead.
        """
        if session.stored and session.floor in session.stored:
            self._record_rows += 2  # one row to delete, and one to write
            self._new_record_bytes += session.record_bytes
        if growth := record.size_bytes - session.record_bytes:
            self._new_record_bytes += growth
            self._add_record_bytes(index, session, growth)
        session.floor += 1
        session.records = {session.floor: record}
        self._touch(index, session, now_ms)

    def recorded(self, writes: Writes) -> list[Outcome] | None:
        """Return the recorded outcomes if every one of these writes has one, otherwise None."""
        session = self._by_index.get(writes.session)
        if session is None:
            return None
        outcomes: list[Outcome] = []
        for _, sequence, key, _ in writes.writes:
            record = session.records.get(sequence)
            if record is None or record.key != key:
                return None
            outcomes.append(record.outcome)
        return outcomes

    def forbid(self, index: int, sequence: int, outcome: Outcome, now_ms: int) -> Outcome:
        """Fence a request and return its recorded outcome. If it has not executed yet, record `outcome` so that it
        never will.

        Return None if the request cannot execute anyway, because its session does not exist or has a higher floor.
        """
        session, is_used = self._find(index)
        if session is None or sequence < session.floor:
            return None
        record = session.records.get(sequence)
        if record is not None:
            return record.outcome
        if not is_used:
            self._by_index[index] = self._unused.pop(index)
        self._touch(index, session, now_ms)
        self.record(index, session, sequence, b"", outcome)  # the request may have any key
        return outcome

    def has_changed(self, rows: int, size_bytes: int) -> bool:
        """Return whether `take_changes` would return at least `rows` rows, or about `size_bytes` of records."""
        return (
            len(self._changed) + len(self._closed) + self._record_rows >= rows or self._new_record_bytes >= size_bytes
        )

    def take_changes(self) -> dict[bytes, bytes | None]:
        """Return the rows changed since the last call. A deleted row has the value None."""
        rows: dict[bytes, bytes | None] = {}
        for index in self._changed:
            session, is_used = self._find(index)
            assert session is not None
            rows[session_key(index)] = encode_session(
                session.client_id, session.floor, session.last_write_ms, is_used, session.owner
            )
            records, stored = session.records, session.stored or frozenset()
            for sequence in stored - records.keys():
                rows[record_key(index, sequence)] = None
            for sequence in records.keys() - stored:
                record = records[sequence]
                rows[record_key(index, sequence)] = encode_record(record.key, record.outcome)
            session.stored = frozenset(records)
        for index, stored in self._closed.items():
            rows[session_key(index)] = None
            rows.update((record_key(index, sequence), None) for sequence in stored)
        self._reset_changes()
        return rows

    def _reset_changes(self) -> None:
        """Reset change tracking for the next `take_changes`."""
        self._changed: set[int] = set()
        self._closed: dict[int, frozenset[int]] = {}  # closed sessions that have rows -> their stored records
        self._record_rows = 0  # record rows that the next flush writes or deletes
        self._new_record_bytes = 0  # the size of the record rows that it writes

    @staticmethod
    def of(rows: Iterable[tuple[bytes, bytes]], limits: SessionLimits) -> "Sessions":
        """Load sessions from the rows of a whole table. Thread-safe. Raises ValueError if a row is invalid."""
        found: dict[int, tuple[Session, bool]] = {}
        records: list[tuple[int, int, Record]] = []
        for key, row in rows:
            index, sequence = split_key(key)
            if sequence is None:
                client_id, floor, last_write_ms, is_used = decode_session(row)
                found[index] = Session(client_id, floor, last_write_ms, decode_session_owner(row)), is_used
            else:
                records.append((index, sequence, Record.of(*decode_record(row))))
        sessions = Sessions(limits)
        for index, sequence, record in records:
            if index not in found:
                raise ValueError(f"a record belongs to session {index}, which does not exist")
            session = found[index][0]
            session.records[sequence] = record
            session.record_bytes += record.size_bytes
            sessions.record_bytes += record.size_bytes
        # Sessions with equal timestamps expire together, so their relative order does not matter.
        for index, (session, is_used) in sorted(found.items(), key=lambda each: each[1][0].last_write_ms):
            session.stored = frozenset(session.records)
            (sessions._by_index if is_used else sessions._unused)[index] = session
            if session.record_bytes:
                sessions._by_size[session.record_bytes.bit_length()][index] = session
            sessions._index_of[session.client_id] = index
        if len(sessions._index_of) != len(found):
            raise ValueError("a client has two sessions")
        return sessions

    def _find(self, index: int) -> tuple[Session | None, bool]:
        """Return a session, and whether it has had a write."""
        session = self._by_index.get(index)
        return (session, True) if session is not None else (self._unused.get(index), False)

    def _touch(self, index: int, session: Session, now_ms: int) -> None:
        session.last_write_ms = now_ms
        (self._unused if index in self._unused else self._by_index).move_to_end(index)
        if session.record_bytes:
            self._by_size[session.record_bytes.bit_length()].move_to_end(index)
        self._changed.add(index)

    def _add_record_bytes(self, index: int, session: Session, size_bytes: int) -> None:
        """Account for added or removed records. The caller must `_touch` the session in the same entry, to keep
        `_by_size` ordered.
        """
        bits_before = session.record_bytes.bit_length()
        session.record_bytes += size_bytes
        self.record_bytes += size_bytes
        bits = session.record_bytes.bit_length()
        if bits != bits_before:
            if bits_before:
                del self._by_size[bits_before][index]
            if bits:
                self._by_size[bits][index] = session

    def _forget(self, index: int, session: Session, sequences: Iterable[int]) -> None:
        """Remove the records with these sequence numbers, skipping any that do not exist."""
        forgotten = session.records.keys() & sequences
        stored = forgotten.intersection(session.stored or ())
        stored_bytes = sum(map(_size_of, map(session.records.pop, stored)))
        new_bytes = sum(map(_size_of, map(session.records.pop, forgotten - stored)))
        self._record_rows += len(stored)  # rows to delete
        self._record_rows -= len(forgotten) - len(stored)  # rows that need not be written
        self._new_record_bytes -= new_bytes
        self._add_record_bytes(index, session, -stored_bytes - new_bytes)
