"""Checks the liveness of a group of cores, once a schedule's faults have stopped."""

from collections.abc import Callable, Collection
from random import Random

from madkv.raft.bounds import SLOW_TICKS_MAX
from madkv.raft.configuration import Member
from madkv.raft.core import Role
from madkv.raft.messages import Message
from tools.sim.cores.group import ELECTION, CoreGroup, Node
from tools.sim.rules.prefixes import is_majority, names
from tools.sim.rules.rule import Rule, RuleViolation

TICKS_MAX = 12 * ELECTION + 3 * SLOW_TICKS_MAX
"""A candidate whose disk was slow allows the other voters three times as long, before it retries."""

Reaches = Callable[[Message], bool]


def check_recovery(group: CoreGroup, rng: Random, *, needs_all: bool = False) -> None:
    """Check that the group serves, and catches all members up. Some runs test further situations.

    `needs_all` says that a disk has lost entries, which a mere majority may be unable to recover.
    """
    if rng.random() < 0.5 and not needs_all:
        _serve_with_a_majority(group, rng)
    leader = _serve(group, (), lambda message: True)
    for peer, progress in leader.core.progress.items():
        if progress.in_flight_bytes:
            what = f"counts {progress.in_flight_bytes} bytes in flight to r{peer.replica}, which has acknowledged all"
            raise RuleViolation(Rule.ONE_ANSWER, f"the leader {what}")
    if rng.random() < 1 / 3:
        _let_a_follower_return(group, leader, rng)
    if rng.random() < 1 / 3:
        _isolate(group, leader)
    _await_reads(group)


def _await_reads(group: CoreGroup) -> None:
    for _ in range(TICKS_MAX):
        if not (waiting := [who for who, node in group.nodes.items() if node.read_starts]):
            return
        _run(group, lambda message: True)
    raise RuleViolation(Rule.ONE_ANSWER, f"a read at {names(waiting)} is neither released nor refused")


def _run(group: CoreGroup, reaches: Reaches) -> None:
    group.tick()
    group.settle(reaches)


def _without(down: Collection[Member]) -> Reaches:
    return lambda message: message.sender not in down and message.to not in down


def _serve(group: CoreGroup, down: Collection[Member], reaches: Reaches) -> Node:
    """Return a leader, once it has served a write and a read, and all members that are up have applied its log."""
    asked: tuple[Node, int] | None = None
    for _ in range(TICKS_MAX):
        _run(group, reaches)
        if not group.leaders or group.leader.core.member in down:
            continue
        leader, core = group.leader, group.leader.core
        if asked != (leader, core.term):
            if core.propose(b"last") is not None:
                asked = leader, core.term
                group.read(core.member.replica, object())
        elif not leader.read_starts and core.has_stable_configuration:
            members = [group.nodes[who].core for who in core.configuration.members if who not in down]
            if all(each.applied_index == core.log.last_index for each in members):
                return leader
    what = "there is a leader" if group.leaders else "there is no leader"
    raise AssertionError(f"the group makes no progress with the unreachable members {names(down)}; {what}")


def _serve_with_a_majority(group: CoreGroup, rng: Random) -> None:
    """Leave as many members cut off as every configuration allows that may still take effect."""
    group.collect()
    group.network.clear()
    cores = [node.core for node in group.nodes.values()]
    committed = max(index for core in cores for index, _ in core.configurations if index <= core.commit_index)
    possible = [each for core in cores for index, each in core.configurations if index >= committed]
    pending = [core.leading.pending_change for core in cores if core.leading is not None]
    possible += [change.configuration for change in pending if change is not None]
    down: set[Member] = set()
    leaders = [node.core.member for node in group.leaders if rng.random() < 0.7]
    for who in *leaders, *rng.sample([*group.nodes], len(group.nodes)):
        if all(is_majority(group.nodes.keys() - down - {who}, configuration) for configuration in possible):
            down.add(who)
    how, reaches = rng.choice(
        [
            ("is isolated", _without(down)),
            ("receives nothing", lambda message: message.to not in down),
            ("cannot send", lambda message: message.sender not in down),
        ]
    )
    for who in sorted(down):
        group.transcript.add(group.nodes[who].core, f"{how} for now")
    _serve(group, down, reaches)
    for who in sorted(down):
        group.transcript.add(group.nodes[who].core, "is connected again")


def _let_a_follower_return(group: CoreGroup, leader: Node, rng: Random) -> None:
    """Cut a follower off from all others, or only from the leader, until it has campaigned a few times."""
    core, term = leader.core, leader.core.term
    members = core.configuration.members
    spare = [who for who in sorted(members - {core.member}) if is_majority(members - {who}, core.configuration)]
    if not spare:
        return
    who = rng.choice(spare)
    link = {who, core.member}
    how, reaches = rng.choice(
        [("is isolated", _without([who])), ("loses its leader", lambda each: {each.sender, each.to} != link)]
    )
    group.transcript.add(group.nodes[who].core, how)
    for _ in range(3 * ELECTION // 2):
        _run(group, reaches)
    group.transcript.add(group.nodes[who].core, "is connected again")
    _serve(group, (), lambda message: True)
    if core.led_term != term:
        raise RuleViolation(Rule.UNDISTURBED, f"r{who.replica} has cost r{core.member.replica} its term {term}")


def _isolate(group: CoreGroup, leader: Node) -> None:
    core = leader.core
    if is_majority([core.member], core.configuration):
        return
    group.transcript.add(core, "is isolated")
    group.read(core.member.replica, object())
    for _ in range(2 * ELECTION + SLOW_TICKS_MAX):
        _run(group, _without([core.member]))
        if core.role is not Role.LEADER:
            return
    raise RuleViolation(Rule.CHECK_QUORUM, f"r{core.member.replica} still leads, although it is isolated")
