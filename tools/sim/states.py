"""The replicated state of a partition, in a form that can be compared."""

from typing import Any

from madkv.state.pairs import Pairs
from madkv.state.state_machine import StateMachine
from madkv.storage.records import INDEX_START


def state_of(fsm: StateMachine, pairs: Pairs) -> tuple[Any, ...]:
    """Return everything on which replicas must agree."""
    stored = [(key, value, fsm.deadline_of(key)) for key, value in pairs.pairs(b"", None)]
    return stored, list(pairs.index.pairs(INDEX_START, b"\xff")), *decoded_state_of(fsm)


def decoded_state_of(fsm: StateMachine) -> tuple[Any, ...]:
    """Return the part of the state that a restart decodes from rows."""
    plain = fsm.ownership, fsm.time_ms, fsm.level, fsm.rights, fsm.expiry.watermark_ms, fsm.expiring_keys
    tombstones = fsm.pairs.tombstones
    versions = fsm.pairs.mark, tombstones.horizon, {at: bytes(each.data) for at, each in tombstones.chunks.items()}
    return _sessions_of(fsm), versions, *plain, *_leases_of(fsm), *_transactions_of(fsm)


def _leases_of(fsm: StateMachine) -> tuple[Any, ...]:
    leases = fsm.leases
    rows = {
        number: (each.ttl_ms, each.expiry_ms, each.owner, each.home, [*each.keys.items()])
        for number, each in leases._leases.items()
    }
    return rows, leases.attached, leases.token, leases.expiring


def _transactions_of(fsm: StateMachine) -> tuple[Any, ...]:
    prepared = fsm.prepared
    locks = dict(prepared._writers), {key: sorted(holders) for key, holders in prepared._readers.items()}
    return sorted(prepared.transactions), prepared.owners, prepared.commit_records, prepared.size_bytes, *locks


def _sessions_of(fsm: StateMachine) -> list[tuple[Any, ...]]:
    """Return all sessions with their records."""
    sessions = fsm._sessions
    return sorted(
        (index, each.client_id, each.floor, each.last_write_ms, each.owner, is_used, repr(sorted(each.records.items())))
        for table, is_used in ((sessions._by_index, True), (sessions._unused, False))
        for index, each in table.items()
    )
