"""Exactly-once records: they recognise the retry of a call that was already executed.

A committed operation opens a session, and its log index names the session. So a new session of a client cannot be
mistaken for its expired one. Each write carries (session, sequence, floor). When it is executed, its answer is
recorded, and a retry is answered from the record. Below the floor, records are dropped and calls are refused. This is
the client table of Ongaro's dissertation, section 6.3, with many calls in flight as in RIFL (Lee et al., 2015).

Everything here depends only on the applied operations and on the time that they carry, so all replicas stay the same.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Iterable

import attrs

from madkv.errors import Busy, InvalidArgument, MadKVError, StaleCall, UnknownSession
from madkv.levels import SessionLimits
from madkv.raft.values import value_class
from madkv.state.operations import Outcome
from madkv.state.session_rows import (
    decode_record,
    decode_session,
    encode_record,
    encode_session,
    record_key,
    session_key,
    split_key,
)
from madkv.wire.writes import Writes

RECORD_OVERHEAD_BYTES = 200
"""The approximate memory for one record, in addition to its key and answer. It decides when the limits are reached, so
it is the same at all levels and never changes."""


@value_class
class Record:
    """The answer to an executed call, with its key, since records must move together with a range of keys."""

    key: bytes
    outcome: Outcome
    size_bytes: int
    """The size that counts towards the limits on records."""

    @classmethod
    def of(cls, key: bytes, outcome: Outcome) -> "Record":
        """Make a record."""
        answer = len(outcome) if isinstance(outcome, bytes) else 0
        return cls(key, outcome, RECORD_OVERHEAD_BYTES + len(key) + answer)


@attrs.define
class Session:
    """The calls of one client. `floor` never decreases, and no record has a lower sequence number."""

    client_id: bytes
    floor: int
    last_write_ms: int
    """The time of the last write that was not a mere retry. Before the first write, it is the time of opening."""
    records: dict[int, Record] = attrs.Factory(dict)
    record_bytes: int = 0
    stored: frozenset[int] | None = None
    """The sequence numbers of the records that have rows, or None if the session itself has no row. Most records are
    dropped before the next flush, so they never get a row."""


class Sessions:
    """All sessions of one group, with limits on their number, on the calls in each, and on the size of all records."""

    def __init__(self, limits: SessionLimits) -> None:
        self.limits = limits
        """The limits of the group's format level. Changes take effect with the next entry."""
        # Each of these is in the order of `last_write_ms`, beginning with the session that has been idle for longest.
        self._unused: OrderedDict[int, Session] = OrderedDict()  # without a write so far
        self._by_index: OrderedDict[int, Session] = OrderedDict()  # all the others
        # The sessions that have records again, grouped by the number of bits in `record_bytes`, which seldom changes.
        self._by_size: defaultdict[int, OrderedDict[int, Session]] = defaultdict(OrderedDict)
        self._index_of: dict[bytes, int] = {}
        self.record_bytes = 0
        self._begin_changes()

    def __len__(self) -> int:
        return len(self._by_index) + len(self._unused)

    def expire(self, now_ms: int) -> None:
        """Close sessions that have made no write for too long. Those that never made one have a shorter life.

        The number that one entry closes is limited. Later entries close the rest.
        """
        limits = self.limits
        self._close_all_idle(limits.unused_ms, limits.life_ms, now_ms, limits.rows_expired_max)

    def _close_all_idle(self, unused_life_ms: int, used_life_ms: int, now_ms: int, rows_max: int) -> int:
        """Do the same as `_close_idle`, for unused sessions and then for the others."""
        for sessions, life_ms in (self._unused, unused_life_ms), (self._by_index, used_life_ms):
            if sessions and next(iter(sessions.values())).last_write_ms + life_ms < now_ms:  # usually not
                rows_max = self._close_idle(sessions, life_ms, now_ms, rows_max)
        return rows_max

    def _close_idle(self, sessions: OrderedDict[int, Session], life_ms: int, now_ms: int, rows_max: int) -> int:
        """Close sessions that have been idle for longer than `life_ms`, the longest idle first.

        Stop after about `rows_max` rows, and return how many are left of this limit. Sessions with the same time are
        closed together. Their order among themselves is not part of the state, and may differ on another replica.
        """
        last_ms = -1
        while sessions:
            index, session = next(iter(sessions.items()))
            if session.last_write_ms + life_ms >= now_ms or (rows_max <= 0 and session.last_write_ms != last_ms):
                break
            last_ms = session.last_write_ms
            rows_max -= 1 + len(session.records)
            self.close(index)
        return rows_max

    def _close_largest(self, bytes_max: int, life_ms: int, now_ms: int) -> bool:
        """Close sessions that have been idle for longer than `life_ms`, the largest first.

        Stop when all records together have fewer than `bytes_max` bytes, and return whether they do. The number of rows
        is limited as in `expire`.
        """
        rows_left = self.limits.rows_expired_max
        for size in sorted(self._by_size, reverse=True):
            while self.record_bytes >= bytes_max and rows_left > 0:
                rows = 1 - self._close_idle(self._by_size[size], life_ms, now_ms, 1)
                if not rows:
                    break
                rows_left -= rows
        return self.record_bytes < bytes_max

    def open(self, client_id: bytes, index: int, now_ms: int) -> int | Busy:
        """Return the client's session: its present one or a new one named `index`. Busy if there are too many."""
        existing = self._index_of.get(client_id)
        if existing is not None:
            if existing in self._unused:  # for others only a write counts as activity, see `admit`
                self._touch(existing, self._unused[existing], now_ms)
            return existing
        # If there are too many sessions, close idle ones early. Otherwise clients that no longer exist would keep
        # others from writing until their sessions expire.
        limits = self.limits
        if (
            len(self) >= limits.sessions_max
            and self._close_all_idle(limits.first_write_ms, limits.unused_ms, now_ms, 1) == 1
        ):
            return Busy(f"all {limits.sessions_max:,} sessions are in use")
        self._unused[index] = Session(client_id, floor=1, last_write_ms=now_ms)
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

    def admit(self, writes: Writes, now_ms: int) -> Session | UnknownSession:
        """Return the session of writes that are about to be executed, and raise its floor to theirs."""
        unused = self._unused.pop(writes.session, None)
        if unused is not None:
            self._by_index[writes.session] = unused
        session = self._by_index.get(writes.session)
        if session is None:
            return UnknownSession(f"session {writes.session} is not open here: it has expired or was closed")
        # Mere retries do not count as activity. They cost a client nothing, and would keep its records for ever.
        records = session.records
        is_repeated = writes.floor <= session.floor and all(sequence in records for _, sequence, _, _ in writes.writes)
        if writes.floor > session.floor:
            below: Iterable[int] = range(session.floor, writes.floor)
            if writes.floor - session.floor > len(records):  # The floor may jump by any distance.
                below = [sequence for sequence in records if sequence < writes.floor]
            self._forget(writes.session, session, below)
            session.floor = writes.floor
        if not is_repeated:
            self._touch(writes.session, session, now_ms)
        return session

    def refuse(self, session: Session, sequence: int, now_ms: int) -> MadKVError | None:
        """Return why a write without a record is not executed now. If None, execute it and call `record`."""
        limits = self.limits
        if sequence < session.floor:
            return StaleCall(f"call {sequence} is below the session's floor, {session.floor}")
        if sequence >= session.floor + limits.calls_max:
            return InvalidArgument(f"more than {limits.calls_max:,} calls in flight in one session")
        # When the records are full, sessions with few recorded bytes can continue. So can the oldest call of each
        # session: the floor cannot rise until this call is answered. If it were refused, a session that has filled the
        # records with its later calls would keep them full.
        bytes_max = limits.record_bytes_max
        is_full = self.record_bytes >= bytes_max and not self._close_largest(bytes_max, limits.unused_ms, now_ms)
        own_bytes_max = limits.own_record_bytes_min if is_full else limits.own_record_bytes_max
        if (session.record_bytes >= own_bytes_max and sequence != session.floor) or (
            is_full and not self._close_largest(2 * bytes_max, 0, now_ms)
        ):
            return Busy("too many recorded answers: try again when earlier calls have been answered")
        return None

    def record(self, index: int, session: Session, sequence: int, key: bytes, outcome: Outcome) -> None:
        """Record the answer to an executed write."""
        record = session.records[sequence] = Record.of(key, outcome)
        size_bytes = record.size_bytes
        self._add_record_bytes(index, session, size_bytes)
        self._new_record_bytes += size_bytes
        self._record_rows += 1

    def recorded(self, writes: Writes) -> list[Outcome] | None:
        """Return the recorded answers if there is one for each of these writes, otherwise None."""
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
        """Make sure that a call is never executed, unless it was. Return its recorded answer, which may be `outcome`.

        Return None if the call can never be executed, since its session does not exist or has a higher floor.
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
        self.record(index, session, sequence, b"", outcome)  # the call may have any key
        return outcome

    def has_changed(self, rows: int, size_bytes: int) -> bool:
        """Return whether `take_changes` would return so many rows, or about so many bytes of recorded answers."""
        return (
            len(self._changed) + len(self._closed) + self._record_rows >= rows or self._new_record_bytes >= size_bytes
        )

    def take_changes(self) -> dict[bytes, bytes | None]:
        """Return the rows that have changed since the last call. The value of a removed row is None."""
        rows: dict[bytes, bytes | None] = {}
        for index in self._changed:
            session, is_used = self._find(index)
            assert session is not None
            rows[session_key(index)] = encode_session(session.client_id, session.floor, session.last_write_ms, is_used)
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
        self._begin_changes()
        return rows

    def _begin_changes(self) -> None:
        """Begin to note the changes for the next `take_changes`."""
        self._changed: set[int] = set()
        self._closed: dict[int, frozenset[int]] = {}  # closed sessions that have rows -> their records that have rows
        self._record_rows = 0  # rows of records that the next flush writes or removes
        self._new_record_bytes = 0  # the size of those that it writes

    @staticmethod
    def of(rows: Iterable[tuple[bytes, bytes]], limits: SessionLimits) -> "Sessions":
        """Return the sessions in the rows of a whole table. Any thread may call this. Raises ValueError if a row is
        invalid."""
        found: dict[int, tuple[Session, bool]] = {}
        records: list[tuple[int, int, Record]] = []
        for key, row in rows:
            index, sequence = split_key(key)
            if sequence is None:
                client_id, floor, last_write_ms, is_used = decode_session(row)
                found[index] = Session(client_id, floor, last_write_ms), is_used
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
        # Sessions with the same time expire together, so their order among themselves does not matter.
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
        """Count added or removed records. `_touch` the session in the same entry, to keep the order."""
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
        """Remove the records with these sequence numbers, of those that there are."""
        records, stored, forgotten_bytes = session.records, session.stored or (), 0
        for sequence in sequences:
            record = records.pop(sequence, None)
            if record is None:
                continue
            size_bytes = record.size_bytes
            forgotten_bytes += size_bytes
            if sequence in stored:
                self._record_rows += 1
            else:
                self._record_rows -= 1
                self._new_record_bytes -= size_bytes
        self._add_record_bytes(index, session, -forgotten_bytes)
