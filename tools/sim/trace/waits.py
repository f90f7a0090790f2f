"""Explains what a replica is blocked on, and which Raft rule blocks it.

Correct code never breaks a rule, so its actions alone do not reveal the rules. These functions evaluate the rules on a
replica's state independently of the production code, which may be mutated. They have no side effects.
"""

from collections.abc import Collection, Iterator, Sequence

import attrs

from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore, Role
from madkv.raft.leadership import Leadership
from tools.sim.group import SimulatedReplica
from tools.sim.trace.describe import NameOf, count, span


@attrs.frozen
class Wait:
    """An action that a replica may not take yet."""

    about: str
    """Identifies the wait for its duration. The text may change meanwhile."""
    text: str
    entries: range = range(0)
    is_usual: bool = True
    """Whether the wait is routine and normally takes milliseconds. If so, it is reported only when it persists."""


def waits_of(core: RaftCore, machines: Sequence[SimulatedReplica], name: NameOf) -> Iterator[Wait]:
    """Yield everything that this replica is currently blocked on."""
    yield from _for_disk(core, name)
    if core.leading is not None:
        yield from _to_commit(core, name)
        yield from _to_tell_followers(core, core.leading, machines, name)
        yield from _to_answer_reads(core, core.leading)
    elif core.role is not Role.FOLLOWER:
        yield _for_votes(core, name)


def _for_disk(core: RaftCore, name: NameOf) -> Iterator[Wait]:
    voted_for, log = core.hard_state.voted_for, core.log
    if core.hard_state != core.saved_hard_state and voted_for is not None:
        does = "count its own vote" if voted_for == core.member else f"send {name(voted_for)} its vote"
        yield Wait(f"vote {core.term}", f"does not {does} yet: the vote is not on its disk (Figure 2)")
    released = max(log.stable_index, log.taken_index, core._last_to_persist)
    if log.stable_index < released and core.role in (Role.LEADER, Role.FOLLOWER):
        does = "count its own copy of" if core.role is Role.LEADER else "acknowledge"
        new = range(log.stable_index + 1, released + 1)
        text = f"does not {does} {span(new.start, new.stop - 1)} yet: not on its disk (Figure 2)"
        yield Wait(f"disk {new.start}", text, new)
    if released < log.last_index and core.commit_index < released:
        why = f"it batches new entries while entry {released} is uncommitted"
        text = f"does not write or send {span(released + 1, log.last_index)} yet: {why}"
        yield Wait(f"batch {released + 1}", text, range(released + 1, log.last_index + 1))


def _to_commit(core: RaftCore, name: NameOf) -> Iterator[Wait]:
    log, voters = core.log, core.configuration.voters
    first = core.commit_index + 1
    if first > log.last_index:
        return
    on_disk = {voter: core.progress[voter].match_index if voter in core.progress else 0 for voter in voters}
    if core.member in voters:
        on_disk[core.member] = log.stable_index
    counted = sorted(on_disk.values())[(len(voters) - 1) // 2] if voters else 0  # stored on a majority up to here
    term = log.term_of(counted)
    if counted < first:
        holders = [voter for voter, index in on_disk.items() if index >= first]
        # Other voters may have the entry too: a leader counts only the replies that it has received in its term.
        why = f"only {_of(holders, voters, name)} acknowledged entry {first} in this term"
        text = f"cannot commit {span(first, log.last_index)}: {why}"
        yield Wait(f"commit {first}", text, range(first, log.last_index + 1))
    elif term != core.term:
        holders = [voter for voter, index in on_disk.items() if index >= counted]
        text = f"does not commit entry {counted}, although {_of(holders, voters, name)} have it on disk"
        why = (
            f"it is from term {term}, and a leader counts replicas only for entries from its current term, {core.term}"
        )
        about = f"count copies of {counted} in {core.term}"
        yield Wait(about, f"{text}: {why} (5.4.2, Figure 8)", range(counted, counted + 1), is_usual=False)


def _to_tell_followers(
    core: RaftCore, leading: Leadership, machines: Sequence[SimulatedReplica], name: NameOf
) -> Iterator[Wait]:
    """Yield a wait for each responsive follower that may not commit yet, because its entries may be a former leader's.

    Heartbeats commit only what a follower has acknowledged. It may have learnt more from an AppendEntries.
    """
    for peer, progress in sorted(core.progress.items()):
        follower = machines[peer.replica].replica
        if follower is None or not leading._is_active(progress):
            continue
        if (known := max(progress.match_index, follower.core.commit_index)) < core.commit_index:
            text = f"does not tell {name(peer)} that it has committed {span(known + 1, core.commit_index)}"
            why = f"{name(peer)} has not confirmed that its log matches"
            yield Wait(f"tell {peer} in {core.term}", f"{text}: {why} (5.3)")


def _to_answer_reads(core: RaftCore, leading: Leadership) -> Iterator[Wait]:
    if leading.reads.waiting and core.log.term_of(core.commit_index) != core.term:
        why = f"it has committed no entry in its current term, {core.term}, so it cannot know what else is committed"
        yield Wait(f"first entry of {core.term}", f"does not serve a read yet: {why} (8)")
    elif leading.reads.rounds:
        why = "no majority has confirmed its leadership since the read arrived"
        yield Wait(f"read {leading.reads.rounds[0][0]}", f"does not serve a read: {why} (8)")


def _for_votes(core: RaftCore, name: NameOf) -> Wait:
    voters = core.configuration.voters
    if core.role is Role.CANDIDATE:
        granted = [member for member, is_granted in core._votes.items() if is_granted]
        return Wait(f"lead {core.term}", f"is not elected: it has the votes of only {_of(granted, voters, name)}")
    willing = _of(core._pre_votes, voters, name)
    return Wait(f"stand {core.term}", f"does not start an election: it has the PreVotes of only {willing}")


def _of(members: Collection[Member], voters: Collection[Member], name: NameOf) -> str:
    """Format a vote count, such as "2 of 3 voters (r1, r2)". Other members do not count."""
    counted = sorted(member for member in members if member in voters)
    names = f" ({', '.join(map(name, counted))})" if counted else ""
    return f"{len(counted)} of {count(len(voters), 'voter')}{names}"
