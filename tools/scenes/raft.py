"""Scenes that drive one class of Raft bug to a visible failure.

Correct code passes all of them. The seed determines the timing, and which replica plays which role.
"""

from collections.abc import Callable

from madkv.client.core.session import Session
from madkv.model.ranges import KeyRange, Ownership
from madkv.raft.bounds import Bounds
from madkv.raft.core import Role
from madkv.raft.messages import Append, HeartbeatReply, Message, PreVote, Vote
from madkv.state.operations import AssignRanges, CloseSession, OpenSession
from madkv.wire.writes import PUT, single
from tools.scenes.scene import CLIENT_ID, ELECTION_SECONDS_MAX, KEY, SOON_SECONDS, Scene, core_of, with_settings
from tools.sim.group import SimulatedReplica

# --- Slow disks -------------------------------------------------------------------------------------------------------


@with_settings(replicas=5)
def all_disks_are_slow(scene: Scene) -> None:
    """Every disk commit takes 2 s or more. Writes continue under the same leader, and after its crash under the
    next.
    """
    leader = scene.elect()
    for machine in scene.machines:
        scene.slow_down(machine, 2.6 if machine is leader else 2.0)
    term = core_of(leader).term
    for _ in range(2):
        assert scene.run_for(6.0, scene.write(b"value", leader)), "clients make no progress"
    assert core_of(leader).term == term, "clients make no progress while the group elects another leader"
    scene.lose_power(leader)
    scene.elect([machine for machine in scene.machines if machine is not leader])


def disk_of_a_voter_is_slow(scene: Scene) -> None:
    """A candidate with a fast disk needs the vote of a replica with a slow one."""
    leader = scene.elect()
    candidate, voter = (machine for machine in scene.machines if machine is not leader)
    scene.slow_down(voter, 4.0)
    scene.network.holds = lambda message: isinstance(message, PreVote) and message.sender == voter.member
    scene.lose_power(leader)
    scene.elect([candidate])


def followers_are_silent_while_they_write(scene: Scene) -> None:
    """Followers that are blocked on slow disks may not respond in the meantime."""
    leader = scene.elect()
    scene.hang(leader, 4.0)
    scene.write(b"value", leader)
    for machine in scene.machines:
        scene.cut(machine)
    scene.run_for(3.0)
    assert core_of(leader).role is Role.LEADER, "clients make no progress, although all replicas are up"


# --- Power loss ------------------------------------------------------------------------------------------------------


def _lose_a_write(
    scene: Scene, leader: SimulatedReplica, slow: SimulatedReplica, other: SimulatedReplica, third: SimulatedReplica
) -> None:
    """Write while one disk of the majority is stalled. Both members lose power, and only the stalled one restarts."""
    assert scene.run_for(SOON_SECONDS, scene.write(b"old", leader)), "clients make no progress"
    scene.cut(third)
    scene.hang(slow, 60.0)
    scene.run_for(SOON_SECONDS, scene.write(b"new", leader))
    scene.run_for(0.01)  # so that the trace shows a response before the power loss, not at the same instant
    scene.lose_power(slow, other)
    scene.heal()
    slow.disk.resume()
    slow.start()
    scene.run_for(ELECTION_SECONDS_MAX, scene.read(scene.elect([slow, third])))


def slow_follower_loses_power(scene: Scene) -> None:
    """A follower's disk stalls during a write, and then it loses power."""
    leader = scene.elect()
    follower, third = (machine for machine in scene.machines if machine is not leader)
    _lose_a_write(scene, leader, follower, leader, third)


def slow_leader_loses_power(scene: Scene) -> None:
    """The leader's disk stalls during a write, and then it loses power."""
    leader = scene.elect()
    follower, third = (machine for machine in scene.machines if machine is not leader)
    _lose_a_write(scene, leader, leader, follower, third)


@with_settings(replicas=1)
def only_replica_loses_power(scene: Scene) -> None:
    """The disk of a group's only replica stalls during a write, and then it loses power."""
    (machine,) = scene.machines
    scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", machine))
    scene.hang(machine, 60.0)
    scene.run_for(SOON_SECONDS, scene.write(b"new", machine))
    scene.lose_power(machine)
    machine.disk.resume()
    machine.start()
    scene.run_for(SOON_SECONDS, scene.read(scene.elect()))


# --- Elections -------------------------------------------------------------------------------------------------------


def _ask_twice(
    scene: Scene,
    forget: Callable[[SimulatedReplica], None] = lambda voter: None,
    prepare: Callable[[SimulatedReplica, int], None] = lambda voter, term: None,
) -> None:
    """Run two candidates in one term. The third replica votes for one, restarts, and hears from the other."""
    network = scene.network
    network.holds = lambda message: isinstance(message, Vote)

    def candidates() -> list[SimulatedReplica]:
        return [machine for machine in scene.machines if core_of(machine).role is Role.CANDIDATE]

    assert scene.run_for(ELECTION_SECONDS_MAX, lambda: len(candidates()) == 2), "clients make no progress"
    first, second = candidates()
    (voter,) = set(scene.machines) - {first, second}
    scene.cut(first, second)
    term = core_of(first).term
    prepare(voter, term)
    asked = voter.member

    def let_ask(candidate: SimulatedReplica) -> None:
        network.release(lambda message: (message.sender, message.to, message.term) == (candidate.member, asked, term))

    let_ask(first)
    scene.run_for(0.1, lambda: core_of(first).role is Role.LEADER)
    scene.cut(first)
    scene.lose_power(voter)
    forget(voter)
    voter.disk.resume()
    voter.start()
    let_ask(second)
    scene.run_for(SOON_SECONDS)


def voter_loses_power(scene: Scene) -> None:
    """A replica votes, loses power, and is asked by another candidate in the same term."""
    _ask_twice(scene)


def slow_voter_loses_power(scene: Scene) -> None:
    """A replica with a stalled disk is asked for its vote, loses power, and is asked by another candidate."""
    _ask_twice(scene, prepare=lambda voter, term: scene.hang(voter, 60.0))


def voter_in_the_term_loses_power(scene: Scene) -> None:
    """A replica that has already persisted the term votes, loses power, and is asked by another candidate."""

    def hear_of_the_term(voter: SimulatedReplica, term: int) -> None:
        scene.run_for(SOON_SECONDS, lambda: core_of(voter).saved_hard_state.term == term)

    _ask_twice(scene, prepare=hear_of_the_term)


def voter_loses_its_disk(scene: Scene) -> None:
    """A replica votes, restarts on an empty disk, and is asked by another candidate in the same term."""
    _ask_twice(scene, scene.replace_disk)


# --- Deposed leaders -------------------------------------------------------------------------------------------------


def _depose(scene: Scene, leader: SimulatedReplica) -> None:
    """Elect another replica without the leader's knowledge, and write to it."""
    successor = scene.hand_over(leader)
    scene.cut(leader)
    scene.run_for(SOON_SECONDS, scene.write(b"new", scene.elect([successor])))


def deposed_leader_is_read(scene: Scene) -> None:
    """A leader that has served reads is deposed without knowing it, and receives another read."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    scene.run_for(SOON_SECONDS, scene.read(leader))
    _depose(scene, leader)
    scene.run_for(SOON_SECONDS, scene.read(leader))


def deposed_leader_sent_a_long_message(scene: Scene) -> None:
    """Followers report the arrival of a part of a long message. Their leader is then deposed, and receives a read."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    for machine in scene.machines:
        if machine is not leader and machine.replica is not None:
            machine.replica.peer_is_sending(leader.member)
    scene.run_for(0.02)
    _depose(scene, leader)
    scene.run_for(SOON_SECONDS, scene.read(leader))


def deposed_leader_gets_old_answers(scene: Scene) -> None:
    """Heartbeat replies are still in flight when a leader is deposed."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    scene.network.holds = lambda message: isinstance(message, HeartbeatReply)
    scene.read(leader)
    scene.run_for(0.02)
    _depose(scene, leader)
    read = scene.read(leader)
    scene.run_for(0.02)
    scene.network.release(lambda message: message.to == leader.member)
    scene.run_for(SOON_SECONDS, read)


def deposed_leader_is_written_to(scene: Scene) -> None:
    """A deposed leader appends entries at the same indexes as its successor, whose heartbeats reach it before any
    entries do.
    """
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    scene.run_for(SOON_SECONDS)
    scene.cut(leader)
    leader.clock.lag_max = 0.2  # overloaded, so it is slow to notice its isolation
    others = [machine for machine in scene.machines if machine is not leader]
    scene.run_for(SOON_SECONDS, scene.write(b"new", scene.elect(others)))
    leader.clock.lag_max = 0.0
    lost = scene.write(b"lost", leader)
    scene.run_for(0.02)
    scene.network.holds = lambda message: message.to == leader.member and isinstance(message, Append)
    scene.heal()
    scene.run_for(0.2)
    scene.network.holds = lambda message: False
    scene.run_for(SOON_SECONDS, lost)
    scene.run_for(SOON_SECONDS, scene.read(scene.elect()))


def new_leader_is_cut_off(scene: Scene) -> None:
    """A new leader is isolated before its first commit. Another is elected, and then a client writes to the first."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    successor = scene.hand_over(leader)
    assert scene.run_for(SOON_SECONDS, lambda: core_of(successor).role is Role.LEADER), "clients make no progress"
    scene.cut(successor)
    successor.clock.lag_max = 0.2  # overloaded, so it is slow to notice its isolation
    others = [machine for machine in scene.machines if machine is not successor]
    scene.run_for(SOON_SECONDS, scene.write(b"new", scene.elect(others)))
    successor.clock.lag_max = 0.0
    lost = scene.write(b"lost", successor)
    scene.run_for(0.02)
    assert successor.replica is not None
    # This flushes the batched writes into the log ahead of it.
    successor.replica.propose(OpenSession(CLIENT_ID), lambda outcome: None)
    scene.run_for(0.02)
    scene.heal()
    scene.run_for(SOON_SECONDS, lost)
    scene.run_for(SOON_SECONDS, scene.read(scene.elect()))


def leader_reaches_nobody(scene: Scene) -> None:
    """A client reads from an isolated leader, and should soon fail over to another replica."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    scene.cut(leader)
    read = scene.read(leader)
    scene.run_for(5.0, lambda: core_of(leader).role is not Role.LEADER)
    assert core_of(leader).role is not Role.LEADER, "a client of a leader without a majority waits forever"
    scene.run_for(SOON_SECONDS, scene.read(scene.elect(), again=read.client))


def deposed_leader_leads_again(scene: Scene) -> None:
    """A read waits at a deposed leader, which receives its successor's entry and is re-elected before that commits."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    network = scene.network
    successor = scene.hand_over(leader)
    (third,) = set(scene.machines) - {leader, successor}
    network.holds = lambda message: message.to == leader.member
    scene.elect([successor])
    scene.hang(third, 0.2)  # so that the entry is sent to all replicas before it commits
    scene.run_for(SOON_SECONDS, scene.write(b"new", successor))
    read = scene.read(leader)
    scene.run_for(0.02)
    last = core_of(successor).log.last_index

    def brings_it(message: Message) -> bool:
        if not isinstance(message, Append) or not message.entries:
            return False
        return message.to == leader.member and message.entries[-1].index == last > message.commit_index

    network.release(brings_it)
    scene.run_for(SOON_SECONDS, lambda: core_of(leader).log.stable_index == last)
    scene.lose_power(successor)
    network.holds = lambda message: isinstance(message, PreVote) and message.sender == third.member
    scene.elect([leader])
    scene.run_for(SOON_SECONDS, read)


def best_log_is_in_an_older_term(scene: Scene) -> None:
    """Two replicas remain: one has the longer log, the other a higher term."""
    network = scene.network
    ahead, *others = scene.machines
    network.holds = lambda message: (
        isinstance(message, Vote) or (isinstance(message, PreVote) and message.sender != ahead.member)
    )
    assert scene.run_for(ELECTION_SECONDS_MAX, lambda: core_of(ahead).term == 3)
    scene.cut(ahead)
    network.holds = lambda message: False
    leader = scene.elect(others)
    scene.run_for(SOON_SECONDS, scene.write(b"new", leader))
    scene.run_for(SOON_SECONDS)
    scene.lose_power(*others)
    scene.heal()
    leader.start()
    scene.elect()


def new_leader_is_read(scene: Scene) -> None:
    """A new leader has the latest write in its log, but does not know yet that it is committed."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    scene.run_for(SOON_SECONDS)
    scene.run_for(SOON_SECONDS, scene.write(b"new", leader))
    others = [machine for machine in scene.machines if machine is not leader]
    third, successor = sorted(others, key=lambda machine: core_of(machine).log.last_index)
    scene.network.holds = lambda message: isinstance(message, PreVote) and message.sender == third.member
    scene.lose_power(leader)
    assert scene.run_for(ELECTION_SECONDS_MAX, lambda: core_of(successor).role is Role.LEADER), (
        "clients make no progress"
    )
    scene.hang(third, 0.4)  # long enough for the trace to report the blocked read
    scene.run_for(SOON_SECONDS, scene.read(successor))


def two_entries_at_one_index(scene: Scene) -> tuple[SimulatedReplica, SimulatedReplica, SimulatedReplica]:
    """Have two leaders each append an entry that no other replica receives. The second then loses power.

    Return both leaders and the third replica.
    """
    first = scene.elect()
    scene.run_for(SOON_SECONDS)
    scene.network.holds = lambda message: isinstance(message, Append)
    scene.write(b"new", first)
    scene.run_for(0.05)
    scene.cut(first)
    others = [machine for machine in scene.machines if machine is not first]
    assert scene.run_for(ELECTION_SECONDS_MAX, lambda: any(core_of(each).role is Role.LEADER for each in others))
    scene.run_for(0.05)
    second, third = sorted(others, key=lambda machine: core_of(machine).role is not Role.LEADER)
    scene.lose_power(second)
    scene.heal()
    return first, second, third


@with_settings(bounds=Bounds(append_entries=1))
def figure_8(scene: Scene) -> None:
    """An entry from an earlier term reaches a majority, and its leader loses power. Figure 8 of the Raft paper."""
    first, second, third = two_entries_at_one_index(scene)
    network = scene.network
    index = core_of(first).log.last_index

    def follows_it(message: Message) -> bool:
        """Return whether a message would commit the entry through one from the leader's current term."""
        is_newer = isinstance(message, Append) and any(entry.index > index for entry in message.entries)
        return is_newer and core_of(third).log.last_index >= index

    network.holds = follows_it
    assert scene.run_for(ELECTION_SECONDS_MAX, lambda: core_of(third).log.stable_index == index)
    scene.run_for(0.1)
    scene.lose_power(first)
    second.start()
    network.holds = lambda message: False
    scene.elect([second, third])


# --- Applying entries ------------------------------------------------------------------------------------------------


def busy_leader_is_read(scene: Scene) -> None:
    """All replicas have lost power. The new leader has the whole log, but is slow to replay it."""
    leader = scene.elect()
    for number in range(20):
        scene.run_for(SOON_SECONDS, scene.write(b"%d" % number, leader))
    scene.lose_power(*scene.machines)
    for machine in scene.machines:
        machine.clock.lag_max = 0.02
        machine.start()
    scene.run_for(2 * SOON_SECONDS, scene.read(scene.elect()))


def answer_is_lost(scene: Scene) -> None:
    """The leader loses power after a write has reached a follower's disk. The client retries at the next leader, which
    has not applied the write yet.
    """
    leader = scene.elect()
    session = Session()
    session.connected(b"", CLIENT_ID)
    session.opened(scene.propose(OpenSession(CLIENT_ID), leader))
    scene.run_for(SOON_SECONDS)
    scene.run_for(SOON_SECONDS, scene.read(leader))
    call = session.begin()
    assert session.index is not None
    session.sending(call)
    last = core_of(leader).log.last_index
    others = [machine for machine in scene.machines if machine is not leader]
    write = scene.write(b"new", leader, session.index, call.sequence)
    assert scene.run_for(SOON_SECONDS, lambda: any(core_of(each).log.stable_index > last for each in others))
    scene.lose_power(leader)

    def successor() -> SimulatedReplica | None:
        return next((machine for machine in others if core_of(machine).role is Role.LEADER), None)

    assert scene.run_for(ELECTION_SECONDS_MAX, lambda: successor() is not None), "clients make no progress"
    session.sending(call)
    found = successor()
    assert found is not None
    scene.write(b"new", found, session.index, call.sequence, again=write.client)
    scene.run_for(SOON_SECONDS, write)


def _deliver_duplicate(scene: Scene, forget: Callable[[SimulatedReplica, int], None]) -> None:
    """Complete a request, have the group forget it, write from another client, then deliver a duplicate."""
    leader = scene.elect()
    session = scene.propose(OpenSession(CLIENT_ID), leader)
    scene.run_for(SOON_SECONDS, scene.write(b"first", leader, session, 1))
    forget(leader, session)
    scene.run_for(SOON_SECONDS, scene.write(b"second", leader))
    scene.propose(single(PUT, KEY, b"first", session, 1, 1), leader)
    scene.run_for(SOON_SECONDS, scene.read(leader))


def copy_comes_after_the_session(scene: Scene) -> None:
    """A duplicate request arrives after the client's session was closed."""
    _deliver_duplicate(scene, lambda leader, session: scene.propose(CloseSession(session), leader))


def copy_comes_below_the_floor(scene: Scene) -> None:
    """A duplicate request arrives after the client's next request acknowledged its response."""

    def finish(leader: SimulatedReplica, session: int) -> None:
        scene.run_for(SOON_SECONDS, scene.write(b"next", leader, session, 2))

    _deliver_duplicate(scene, finish)


def keys_are_given_away(scene: Scene) -> None:
    """A write is queued in the log behind the entry that takes its key away from the group."""
    leader = scene.elect()
    assert leader.replica is not None
    leader.replica.propose(AssignRanges(Ownership(1, (KeyRange(b"", b"a"),))), lambda outcome: None)
    scene.write(b"new", leader)
    scene.run_for(SOON_SECONDS)
