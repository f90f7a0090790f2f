"""The two-phase commit model: its searches, and the real state machine run in lockstep with it."""

from typing import Any

import pytest

from madkv.errors import StaleCall, UnknownSession
from madkv.state.operations import CloseSession, OpenSession, Settle
from madkv.wire.transactions import Change, ReadSet, decode_verdict
from madkv.wire.two_phase import (
    FORGET,
    QUERY_STATUS,
    RESOLVE_ABORT,
    RESOLVE_COMMIT,
    PreparedTransaction,
    TransactionId,
    encode_commit,
    encode_prepare,
)
from madkv.wire.writes import COMMIT, PREPARE, PUT
from tests.state.driven_fsm import DrivenFSM
from tools.fixtures.writes import entry
from tools.two_phase_model.model import MUTATIONS, World
from tools.two_phase_model.search import KNOWN, SCENES, explore, initial_state, random_schedules, random_walk

pytestmark = pytest.mark.slow

KEY = b"key"


@pytest.mark.gate
@pytest.mark.parametrize(
    "scene",
    [
        "a lock checked elsewhere",
        pytest.param("a ring of transactions", marks=pytest.mark.slow),  # ten times as many states
        "a scan and writers",
        "keys with leases",
    ],
)
def test_small_scenes_are_sound(scene):
    states, why, _ = explore(initial_state(*SCENES[scene]))
    assert states > 1000
    assert why == ""


@pytest.mark.gate
@pytest.mark.parametrize("mistake", KNOWN)
def test_each_mutation_violates_an_invariant(mistake):
    MUTATIONS.add(mistake)
    try:
        _, why, path = explore(initial_state(*SCENES[KNOWN[mistake]]))
    finally:
        MUTATIONS.clear()
    assert why and path


@pytest.mark.gate
def test_random_schedules_are_sound():
    assert random_schedules(SCENES["three groups"], 20).endswith("are sound")


class RealGroups:
    """One real state machine per model group, replaying the model's actions."""

    def __init__(self, count: int) -> None:
        self.groups = [DrivenFSM() for _ in range(count)]
        self.leases = [group.grant() for group in self.groups]
        self.sessions: dict[tuple[int, int], int] = {}  # by group and model session name

    def id_of(self, model_id: tuple[int, int, int, int]) -> TransactionId:
        at, _, name, number = model_id
        return TransactionId(at, self.sessions[at, name], number)

    def settle(self, at: int, action: int, model_id: Any) -> bool:
        (answer,) = self.groups[at].apply(Settle(((action, self.id_of(model_id)),)))
        return bool(answer)

    def do(self, kind: str, *what: Any) -> None:
        if kind == "OPEN":
            at, _, name = what
            self.sessions[at, name] = self.groups[at].apply(OpenSession(b"%016d" % name))
        elif kind == "EXPIRE":
            at, name = what
            self.groups[at].apply(CloseSession(self.sessions[at, name]))
        elif kind == "PUT":
            at, new = what
            self.groups[at].apply(entry(PUT, KEY, b"%d" % new))
        elif kind == "END OF LEASE":
            self.groups[what[0]].pass_ms(11_000)
        elif kind == "ASK":
            model_id, has_committed = what
            assert self.settle(model_id[0], QUERY_STATUS, model_id) is has_committed
        elif kind == "END":
            at, model_id, commits = what
            self.settle(at, RESOLVE_COMMIT if commits else RESOLVE_ABORT, model_id)
        else:
            assert kind == "FORGET"
            self.settle(what[0][0], FORGET, what[0])

    def call(self, request: Any, answer: str) -> None:
        """Apply a PREPARE or COMMIT."""
        kind, at, _, name, number, txn, others = request
        checks = ReadSet()
        if txn.read is not None:
            checks.value_check(KEY, b"%d" % txn.read if txn.read else None)
        changes = [] if txn.new is None else [Change(KEY, b"%d" % txn.new, txn.binds and self.leases[at])]
        if kind == "PREPARE":
            write = PREPARE, KEY, encode_prepare(PreparedTransaction(self.id_of(txn.id), 1, checks, changes))
        else:
            write = COMMIT, KEY, encode_commit(others, checks, changes)
        outcome = self.groups[at].apply(entry(*write, self.sessions[at, name], number, number))
        if answer in ("ready", "conflict"):
            assert decode_verdict(outcome).is_done is (answer == "ready")
        else:
            assert isinstance(outcome, UnknownSession if answer == "unknown session" else StaleCall)

    def compare(self, world: World) -> None:
        """Check that every group's state matches the model."""
        for real, group in zip(self.groups, world.groups, strict=True):
            prepared = real.fsm.prepared
            assert real.pairs() == ({KEY: b"%d" % group.value} if group.value else {})
            assert prepared.transactions.keys() == {self.id_of(txn.id) for txn in group.prepared}
            assert prepared.commit_records == {
                self.id_of(each)[1:]: list(others) for each, others in group.commit_records
            }
            assert (prepared.writer_of(KEY) is None) is all(txn.new is None for txn in group.prepared)
            assert (prepared.holder_of(KEY) is None) is (not group.prepared)


@pytest.mark.parametrize("scene", [scene for scene in SCENES if "scan" not in scene])
def test_real_groups_match_the_model(scene):
    """Uses random schedules with delayed and duplicated requests; some groups restart after every step."""
    answers = set()
    for seed in range(15):
        groups = RealGroups(SCENES[scene][0])
        for step in random_walk(SCENES[scene], seed, 120):
            for did in step.world.did:
                if isinstance(did[0], tuple):
                    groups.call(*did)
                    answers.add(did[1])
                else:
                    groups.do(*did)
            groups.groups[seed % 2].restart()
            groups.compare(step.world)
    assert "ready" in answers
