"""The shortcut for a client in lockstep must leave the same state as the general path, which older replicas take."""

from random import Random

import attrs
import pytest

from madkv.levels import LATEST, SESSION_LIMITS
from madkv.model.ranges import KeyRange, Ownership
from madkv.state.operations import OpenSession, RaiseLevel, Settle, WriteBatch
from madkv.state.sessions import Sessions
from madkv.state.state_machine import StateMachine
from madkv.storage.memory import MemoryStore
from madkv.wire.transactions import Change, ReadSet, encode_addition, encode_expiring, encode_number, encode_transaction
from madkv.wire.two_phase import QUERY_STATUS, RESOLVE_COMMIT, PreparedTransaction, TransactionId, encode_prepare
from madkv.wire.writes import ADD, DELETE, EXPIRE, GRANT, PREPARE, PUT, PUT_FOR, REFUSE, SWAP, TRANSACT, Writes
from tests import SEED

RAISE = RaiseLevel(LATEST)  # It draws a mark, which both paths must share.
LOCKING = TransactionId(1, 1, 1)
SESSIONS = range(2, 6)


def draw_write(random, sequence):
    key = random.choice((b"a", b"b", b"b", b"c", b"c" * 90, b"d" * 400))  # The group does not own the first.
    value = b"1" * random.choice((1, 1, 60, 600))
    changes = [Change(key, value)]
    values = {
        PUT: value,
        SWAP: value,
        DELETE: b"",
        PUT_FOR: encode_expiring(value, 50),
        ADD: encode_addition(1),
        EXPIRE: encode_number(50),
        GRANT: encode_number(10_000),
        TRANSACT: encode_transaction(ReadSet(), changes),
        PREPARE: encode_prepare(PreparedTransaction(LOCKING, 5, ReadSet(), changes)),
        REFUSE: b"",
    }
    kind = random.choice([*values, PUT, SWAP])
    return kind, sequence, key, values[kind]


def draw_operation(random, last):
    """Most messages are in lockstep. The others are retries, skip a number, keep an old floor, or have two writes."""
    session = random.choice(SESSIONS)
    if random.random() < 0.1:
        fence = QUERY_STATUS, TransactionId(0, session, last[session] + 1)
        return Settle((random.choice([fence, (RESOLVE_COMMIT, LOCKING)]),))
    first = last[session] + random.choices((1, 0, 2), (10, 1, 1))[0]
    floor = max(1, first - random.choices((0, 1, 3), (10, 1, 1))[0])
    last[session] = first + (random.random() < 0.1)
    return WriteBatch([Writes(session, floor, [draw_write(random, each) for each in range(first, last[session] + 1)])])


def states(seed):
    """Yield all that a replica has after each entry, including the order in which its sessions would be evicted."""
    random = Random(seed)
    limits = attrs.evolve(SESSION_LIMITS[LATEST], record_bytes_max=random.choice((1000, 2000, 10**6)))
    fsm = StateMachine(MemoryStore(), Ownership(1, (KeyRange(b"b", None),)), dict.fromkeys(SESSION_LIMITS, limits))
    fsm.apply(1, 0, RAISE)
    last = {fsm.apply(index, 0, OpenSession(bytes([index]) * 16)): 1 for index in SESSIONS}
    for index in range(SESSIONS.stop, 200):
        outcomes = fsm.apply(index, 10 * index, draw_operation(random, last))
        rows = fsm.take_changes() if random.random() < 0.1 else None
        yield repr((outcomes, rows, vars(fsm.sessions), list(fsm.visible.walk()), fsm.history.size_bytes))


@pytest.mark.parametrize("seed", range(SEED, SEED + 8))
def test_the_shortcut_has_the_effect_of_the_general_path(seed, monkeypatch):
    with_shortcut = list(states(seed))
    monkeypatch.setattr(Sessions, "in_lockstep", lambda *_: None)
    for actual, expected in zip(with_shortcut, states(seed), strict=True):
        assert actual == expected
