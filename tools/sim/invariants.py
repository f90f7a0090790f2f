"""Raft's invariants: on one state of a replica, on two consecutive states, and on a whole group.

Tests and simulations check them after every step; production never does. A violation raises AssertionError. The
invariants are those in Figure 3 of the Raft paper, and those that `RaftCore` documents for its fields.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import attrs

from madkv.model.ranges import Ownership
from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore, Role
from madkv.raft.messages import Entry, HardState
from madkv.raft.progress import Flow


@attrs.frozen
class CoreState:
    """The part of a replica's state that is compared with the next state."""

    hard_state: HardState
    role: Role
    commit_index: int
    applied_index: int
    match_index: dict[Member, int]

    @classmethod
    def of(cls, core: RaftCore) -> "CoreState":
        """Capture the current state."""
        matched = {member: progress.match_index for member, progress in core.progress.items()}
        return cls(core.hard_state, core.role, core.commit_index, core.applied_index, matched)


def check_state(core: RaftCore) -> None:
    """Check the invariants on one state of a replica."""
    log, last_index, leads = core.log, core.log.last_index, core.role is Role.LEADER
    assert log.stable_index <= log.taken_index <= last_index, "stable <= taken <= last"
    assert core.applied_index <= core.commit_index <= last_index, "applied <= committed <= last"
    assert log.last_term <= core.term, "no entry from a future term"
    assert log.term_of(last_index) == log.last_term and log.term_of(last_index + 1) is None, "where the log ends"
    assert core.term == core.hard_state.term, "the term is that of the hard state"
    assert core.is_voter == (core.member in core.configuration.voters), "is_voter matches the configuration"
    assert core.led_term == (core.term if leads else None), "led_term matches the role"
    assert leads == (core.leader == core.member), "a leader knows itself as the leader"
    if not leads:
        assert not core.progress, "only a leader keeps progress"
        return
    peers = core.configuration.members - {core.member}
    assert core.progress.keys() == peers, "progress of every peer, and only those"
    votes = {id(progress) for member, progress in core.progress.items() if member in core.configuration.voters}
    assert core.leading is not None
    assert {id(progress) for progress in core.leading.voting} == votes, "majorities are counted among the voters"
    check_progress(core)


def check_progress(core: RaftCore, before: CoreState | None = None) -> None:
    """Check a leader's progress for each peer. If it was already the leader, check that no match index decreased.

    `before` is updated in place.
    """
    last_index = core.log.last_index
    for member, progress in core.progress.items():
        match_index = progress.match_index
        assert 0 <= match_index < progress.next_index, f"match < next, for {member}"
        assert match_index <= last_index, f"{member} has a match index beyond the log"
        assert progress.in_flight_bytes >= 0
        assert progress.flow is not Flow.PROBE or progress.in_flight_bytes == 0, "a probe is one message"
        if before is not None:
            assert match_index >= before.match_index[member], "match_index never decreases"
            before.match_index[member] = match_index


def check_step(before: CoreState, core: RaftCore) -> CoreState:
    """Check the invariants on two consecutive states of a replica, with no restart in between.

    Return the second state.
    """
    after = CoreState.of(core)
    assert after.hard_state.term >= before.hard_state.term, "the term never decreases"
    if after.hard_state.term == before.hard_state.term:
        assert before.hard_state.voted_for in (None, after.hard_state.voted_for), "one vote per term"
        if before.role is Role.LEADER and after.role is Role.LEADER:
            for member, match_index in after.match_index.items():
                assert match_index >= before.match_index.get(member, 0), "match_index never decreases"
    assert after.commit_index >= before.commit_index, "commit_index never decreases"
    assert after.applied_index >= before.applied_index, "nothing is applied twice"
    return after


class Log(NamedTuple):
    """What a group has committed in a simulation."""

    group: str
    committed: Mapping[int, Entry]
    first_ownership: Ownership | None
    """What its state machine begins with; None for the managers."""


class GroupHistory:
    """Checks a group's invariants over time, by recording all committed entries and each term's leader."""

    def __init__(self) -> None:
        self.committed: dict[int, Entry] = {}
        self._leaders: dict[int, Member] = {}

    def check(self, cores: Iterable[RaftCore]) -> None:
        """Check Election Safety (at most one leader per term) and Leader Completeness (a new leader has all previously
        committed entries).
        """
        for core in cores:
            if core.role is Role.LEADER:
                leader = self._leaders.get(core.term)
                if leader is None:
                    if core.term > max(self._leaders, default=0) and self.committed:
                        newest = self.committed[max(self.committed)]
                        is_there = newest.index < core.log.first_index or core.log.term_of(newest.index) == newest.term
                        assert is_there, f"{core.member} leads term {core.term} without {newest}"
                    leader = self._leaders[core.term] = core.member
                assert leader == core.member, f"two leaders in term {core.term}: {leader} and {core.member}"

    def check_committed(self, entries: Iterable[Entry]) -> None:
        """Check State Machine Safety: at each index, all replicas commit the same entry."""
        for entry in entries:
            known = self.committed.setdefault(entry.index, entry)
            assert known == entry, f"index {entry.index} is {entry} here and {known} elsewhere"
