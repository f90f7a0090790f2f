"""Scenes about a follower's state: a former leader's entries, a write in flight, a snapshot, or an empty disk."""

from functools import partial

from madkv.raft.bounds import Bounds
from madkv.raft.configuration import Configuration
from madkv.raft.core import Role
from madkv.raft.messages import Append, AppendReply, Message, SnapshotChunk
from madkv.replica.interfaces import BROADCAST_AFTER_SECONDS
from madkv.state.operations import OpenSession
from madkv.wire.writes import PUT, single
from tools.scenes.scene import CLIENT_ID, KEY, SOON_SECONDS, Scene, core_of, with_settings


def former_leader_comes_back(scene: Scene) -> None:
    """A former leader rejoins with an entry that no other replica has. A later leader probes for a matching index."""
    former = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", former))
    scene.run_for(SOON_SECONDS)
    scene.cut(former)
    scene.write(b"lost", former)
    second = scene.elect([machine for machine in scene.machines if machine is not former])
    network = scene.network
    network.holds = lambda message: former.member in (message.sender, message.to) and message.sender != third.member
    third = scene.hand_over(second, [machine for machine in scene.machines if machine is not former])
    scene.heal()
    scene.elect([third])
    network.holds = lambda message: False
    network.release(lambda message: (message.sender, message.to) == (former.member, third.member))
    scene.run_for(SOON_SECONDS)


def replaced_entry_reaches_the_disk(scene: Scene) -> None:
    """While a follower is still writing an entry, the next leader replaces it."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS)
    slow, third = (machine for machine in scene.machines if machine is not leader)
    scene.cut(leader, third)
    scene.hang(leader, 60.0)
    scene.hang(slow, 60.0)
    scene.write(b"lost", leader)
    last = core_of(leader).log.last_index
    assert scene.run_for(SOON_SECONDS, lambda: core_of(slow).log.last_index > last), "clients make no progress"
    scene.lose_power(leader)
    scene.resume(leader)
    leader.start()
    scene.heal()
    successor = scene.elect([leader, third])
    assert scene.run_for(SOON_SECONDS, lambda: core_of(slow).log.last_term == core_of(successor).term)
    scene.resume(slow)
    scene.run_for(SOON_SECONDS)


@with_settings(bounds=Bounds(append_entries=1))
def message_comes_twice(scene: Scene) -> None:
    """Two entries arrive in separate messages. After the follower has stored both, the first message is redelivered."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS)
    follower, third = (machine for machine in scene.machines if machine is not leader)
    scene.cut(third)
    first = core_of(leader).log.last_index + 1
    network = scene.network
    network.holds = lambda message: (
        follower.member in (message.sender, message.to)
        and (isinstance(message, AppendReply) or (isinstance(message, Append) and bool(message.entries)))
    )
    assert leader.replica is not None
    leader.replica.propose(single(PUT, KEY, b"first"), lambda outcome: None)
    leader.replica.propose(OpenSession(CLIENT_ID), lambda outcome: None)  # A second write would share the entry.
    scene.run_for(3 * BROADCAST_AFTER_SECONDS)  # The leader may first try the isolated follower.
    network.release(lambda message: isinstance(message, Append))
    assert scene.run_for(SOON_SECONDS, lambda: core_of(follower).log.stable_index > first), "clients make no progress"
    network.release(lambda message: isinstance(message, Append) and message.entries[0].index == first)
    scene.run_for(0.02)
    network.holds = lambda message: False
    network.release(lambda message: isinstance(message, AppendReply))
    scene.run_for(SOON_SECONDS)


@with_settings(flush_writes=5, log_entries_kept=0, restart_ticks=0)
def follower_needs_a_snapshot(scene: Scene) -> None:
    """A client opens a session while a follower lags. The follower receives a snapshot, then the client's write."""
    leader = scene.elect()
    follower = next(machine for machine in scene.machines if machine is not leader)
    sessions: list[int] = []
    scene.leave_behind(follower, leader, lambda: sessions.append(scene.propose(OpenSession(CLIENT_ID), leader)))
    scene.network.holds = lambda message: False
    if not scene.run_for(2.0, lambda: scene.world.counts["snapshots installed"] > 0):
        assert core_of(follower).commit_index == core_of(leader).commit_index, "the follower does not catch up"
        # The leader has not compacted its log, so the scene cannot continue.
        raise AssertionError
    scene.run_for(SOON_SECONDS, scene.write(b"new", leader, sessions[0], 1))
    scene.run_for(SOON_SECONDS)


@with_settings(flush_writes=5, log_entries_kept=0, restart_ticks=0)
def snapshot_comes_after_the_entries(scene: Scene) -> None:
    """A follower receives its missing entries, and newer ones, before a delayed snapshot. Then it loses power."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    follower = next(machine for machine in scene.machines if machine is not leader)
    scene.leave_behind(follower, leader)
    network = scene.network

    def brings(message: Message) -> type[Message] | None:
        """Return the message's type if it carries entries or a snapshot to the follower."""
        is_it = isinstance(message, SnapshotChunk) or (isinstance(message, Append) and message.entries)
        return type(message) if message.to == follower.member and is_it else None

    network.holds = lambda message: isinstance(message, AppendReply) or brings(message) is not None
    assert scene.run_for(2 * SOON_SECONDS, lambda: scene.world.counts["snapshots sent"] > 0), "clients make no progress"
    scene.run_for(0.02)
    for kind in (Append, SnapshotChunk):
        network.release(partial(lambda kind, message: brings(message) is kind, kind))
        scene.run_for(0.1)
    network.release(lambda message: isinstance(message, AppendReply))
    network.holds = lambda message: False
    scene.lose_power(follower)
    follower.start()
    scene.run_for(SOON_SECONDS)


def voter_comes_back_without_its_disk(scene: Scene) -> None:
    """A replica rejoins on an empty disk as a learner; its former disk is still a voter. The third loses power."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    blank, third = (machine for machine in scene.machines if machine is not leader)
    scene.lose_power(blank)
    scene.replace_disk(blank)
    blank.start()
    voters = core_of(leader).configuration.voters
    assert scene.change_members(leader, Configuration(voters, frozenset({blank.member})))
    scene.run_for(SOON_SECONDS)
    scene.lose_power(third)
    scene.run_for(5.0, lambda: core_of(leader).role is not Role.LEADER)
    assert core_of(leader).role is not Role.LEADER, "clients of a leader without a majority wait forever"


def voter_leaves(scene: Scene) -> None:
    """An entry is stored on the leader and one follower. The operator removes that follower from the group."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS)
    leaving, third = (machine for machine in scene.machines if machine is not leader)
    scene.network.holds = lambda message: isinstance(message, Append) and message.to == third.member
    scene.run_for(SOON_SECONDS, scene.write(b"new", leader))
    scene.change_members(leader, Configuration(core_of(leader).configuration.voters - {leaving.member}))
    scene.run_for(0.1)
    scene.network.holds = lambda message: False
    scene.run_for(SOON_SECONDS)
