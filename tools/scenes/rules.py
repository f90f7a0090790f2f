"""Scenes that each depend on one Raft rule, about logs, majorities or membership changes."""

from madkv.raft.configuration import Configuration
from madkv.raft.messages import Append, AppendReply, PreVote
from madkv.state.operations import OpenSession
from tools.scenes.raft import two_entries_at_one_index
from tools.scenes.scene import CLIENT_ID, ELECTION_SECONDS_MAX, SOON_SECONDS, Scene, core_of, with_settings
from tools.sim.group import SimulatedReplica


def client_is_served(scene: Scene) -> None:
    """A client reads, opens a session, and writes in it."""
    leader = scene.elect()
    assert scene.run_for(SOON_SECONDS, scene.read(leader)), "clients make no progress"
    session = scene.propose(OpenSession(CLIENT_ID), leader)
    assert scene.run_for(SOON_SECONDS, scene.write(b"new", leader, session, 1)), "clients make no progress"


def longer_log_is_older(scene: Scene) -> None:
    """An isolated leader appends several entries. Another leader commits a single entry, and loses power.

    At first only the former leader requests votes.
    """
    former = scene.elect()
    scene.run_for(SOON_SECONDS)
    scene.cut(former)
    assert former.replica is not None
    for number in range(3):
        former.replica.propose(OpenSession(bytes([number]) * 16), lambda outcome: None)
    leader = scene.elect([machine for machine in scene.machines if machine is not former])
    scene.run_for(SOON_SECONDS, scene.write(b"new", leader))
    scene.lose_power(leader)
    scene.heal()
    scene.network.holds = lambda message: isinstance(message, PreVote) and message.sender != former.member
    scene.run_for(3.0)
    scene.network.holds = lambda message: False
    scene.run_for(SOON_SECONDS, scene.read(scene.elect()))


def stale_follower_campaigns(scene: Scene) -> None:
    """An isolated follower misses a committed write. The leader restarts, and that follower campaigns."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    scene.run_for(SOON_SECONDS)
    term = core_of(leader).term
    stale = next(machine for machine in scene.machines if machine is not leader)
    scene.cut(stale)
    scene.run_for(SOON_SECONDS, scene.write(b"new", leader))
    scene.run_for(0.01)  # so that the trace shows the response before the power loss
    scene.lose_power(leader)
    scene.heal()
    leader.start()
    scene.network.holds = lambda message: (
        isinstance(message, AppendReply) or (isinstance(message, PreVote) and message.sender != stale.member)
    )
    # If the stale follower wins, the trace should show what becomes of the write before a check ends the run. So the
    # check of leaders waits, and the held replies keep the winner from committing.
    scene.group.checks_leaders = False
    scene.run_for(1.5, lambda: all(core_of(each).log.last_term > term for each in scene.machines))
    scene.group.checks_leaders = True
    scene.group.check_changed(core_of(stale))
    scene.network.holds = lambda message: False
    scene.run_for(SOON_SECONDS, scene.read(scene.elect()))


def newer_entry_is_replaced(scene: Scene) -> None:
    """The leader of term 2 has lost power. The leader of term 1 then wins term 3, and commits its own entries."""
    first, second, third = two_entries_at_one_index(scene)
    scene.network.holds = lambda message: False
    term = core_of(third).term
    is_elected = scene.run_for(ELECTION_SECONDS_MAX, lambda: core_of(first).term > term and scene.leads(first))
    assert is_elected, "clients make no progress"
    second.start()
    scene.run_for(2 * SOON_SECONDS)


@with_settings(replicas=4)
def half_is_cut_off(scene: Scene) -> None:
    """Four replicas are partitioned into two pairs."""
    first, second, *others = scene.machines
    scene.cut(first, *others)
    scene.cut(second, *others)
    scene.run_for(3.0)
    scene.heal()
    scene.lose_power(first)
    scene.run_for(SOON_SECONDS, scene.write(b"new", scene.elect([second, *others])))


def follower_hears_nothing(scene: Scene) -> None:
    """Messages from the leader to one follower are lost. All others arrive."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS)
    follower, term = next(machine for machine in scene.machines if machine is not leader), core_of(leader).term
    scene.world.note("one-way cut", lambda: f"{leader} to {follower}")
    scene.network.cut.add((leader.number, follower.number))
    scene.run_for(5.0)
    assert core_of(leader).term == term, "a healthy leader was deposed, and clients make no progress during elections"


def change_voters(scene: Scene, leader: SimulatedReplica, *voters: SimulatedReplica, at_once: bool = False) -> bool:
    """Ask the leader to change the voters, making all other replicas learners. Return whether it accepted.

    `at_once` proposes the change to Raft's core, so that only the rules of the dissertation can refuse it.
    """
    members = frozenset(machine.member for machine in voters)
    everyone = frozenset(machine.member for machine in scene.machines)
    names = ", ".join(map(str, voters))
    scene.world.note(f"The operator asks {leader} to change the voters to", lambda: names)
    configuration = Configuration(members, everyone - members)
    if at_once:
        leader.touch()
        leading = core_of(leader).leading
        is_accepted = leading is not None and leading.propose_configuration(configuration) is not None
    else:
        is_accepted = scene.change_members(leader, configuration)
    if not is_accepted:
        scene.world.note(f"{leader} rejects the change of voters to", lambda: names)
    return is_accepted


def _replicate_only_to(scene: Scene, follower: SimulatedReplica) -> None:
    """Keep new entries from all other followers. They still reply to heartbeats."""
    scene.network.holds = lambda message: isinstance(message, Append) and message.to != follower.member


def _continue_without(scene: Scene, leader: SimulatedReplica, follower: SimulatedReplica) -> None:
    """Write to a leader that reaches only one follower. Both then lose power, and the others elect a leader."""
    others = [machine for machine in scene.machines if machine not in (leader, follower)]
    scene.cut(leader, *others)
    scene.cut(follower, *others)
    scene.network.holds = lambda message: False
    scene.run_for(SOON_SECONDS, scene.write(b"new", leader))
    scene.lose_power(leader, follower)
    scene.run_for(SOON_SECONDS, scene.read(scene.elect(others)))


def _reach_one_of_four(scene: Scene) -> tuple[SimulatedReplica, SimulatedReplica, list[SimulatedReplica]]:
    """Let the leader's entries reach only one follower. Return the leader, the follower and the rest."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    follower, *others = (machine for machine in scene.machines if machine is not leader)
    for removed in (others[1:], others):  # so that a previous change exists and is committed
        assert change_voters(scene, leader, leader, follower, *removed), "operators make no progress"
        scene.run_for(SOON_SECONDS)
    _replicate_only_to(scene, follower)
    return leader, follower, others


@with_settings(replicas=5)
def voter_is_removed_by_two_of_five(scene: Scene) -> None:
    """A leader reaches one of four followers. The operator removes one of the others."""
    leader, follower, others = _reach_one_of_four(scene)
    change_voters(scene, leader, leader, follower, *others[1:])
    _continue_without(scene, leader, follower)


@with_settings(replicas=5)
def voters_are_removed_in_a_hurry(scene: Scene) -> None:
    """A leader reaches one of four followers. The operator removes two of the others in quick succession."""
    leader, follower, others = _reach_one_of_four(scene)
    if scene.world.rng.random() < 0.5:
        scene.write(b"uncommitted", leader)
        scene.run_for(0.02)
    change_voters(scene, leader, leader, follower, *others[1:])
    change_voters(scene, leader, leader, follower, *others[2:], at_once=True)
    _continue_without(scene, leader, follower)


@with_settings(replicas=4)
def voter_is_replaced_at_once(scene: Scene) -> None:
    """Three of four replicas are voters. The operator swaps one of them for the fourth, in a single step."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    follower, third, new = (machine for machine in scene.machines if machine is not leader)
    assert change_voters(scene, leader, leader, follower, third), "operators make no progress"
    scene.run_for(SOON_SECONDS)
    _replicate_only_to(scene, new)
    change_voters(scene, leader, leader, follower, new)
    _continue_without(scene, leader, new)
