"""Scenes in which a leader is replaced sooner than it expects, and is then asked to read.

ReadIndex passes them, because it asks a majority for each read. A leader that trusts a lease serves a stale value.
"""

from tools.scenes.scene import ELECTION_SECONDS_MAX, SOON_SECONDS, Scene, core_of
from tools.sim.group import SimulatedReplica


def read_after_handover(scene: Scene) -> None:
    """The leader offers its leadership, and never learns that the offer was taken."""
    leader = _steady_leader(scene)
    scene.hand_over(leader)
    _read_after_replacement(scene, leader)


def read_after_resets(scene: Scene) -> None:
    """All connections of a live leader are reset, so its followers elect another without a timeout."""
    leader = _steady_leader(scene)
    scene.world.note("all links reset", lambda: str(leader))
    scene.group.connections.reset_all_of(leader, scene.machines)
    _read_after_replacement(scene, leader)


def read_after_restart(scene: Scene) -> None:
    """The only follower that still hears the leader restarts, and so forgets that it has just answered a heartbeat."""
    leader = _steady_leader(scene)
    deaf, forgetful = [machine for machine in scene.machines if machine is not leader]
    scene.cut(leader, deaf)
    scene.run_for(3 * SOON_SECONDS)
    scene.lose_power(forgetful)
    forgetful.start()
    scene.world.note("timed out", lambda: str(deaf))
    core_of(deaf).campaign()
    _read_after_replacement(scene, leader)


def read_after_pause(scene: Scene) -> None:
    """The leader's process is paused, so its ticks stand still. When it resumes, a read comes before its timer."""
    leader = _steady_leader(scene)
    scene.world.note("paused", lambda: str(leader))
    leader.clock.pause(ELECTION_SECONDS_MAX)
    _read_after_replacement(scene, leader)


def _steady_leader(scene: Scene) -> SimulatedReplica:
    """Return a leader whose followers all have the old value, and answer its heartbeats."""
    leader = scene.elect()
    assert scene.run_for(SOON_SECONDS, scene.write(b"old", leader)), "clients make no progress"
    scene.run_for(3 * SOON_SECONDS)
    return leader


def _read_after_replacement(scene: Scene, leader: SimulatedReplica) -> None:
    """Isolate the leader, write at its successor, and then read at the old leader."""
    scene.cut(leader)
    successor = scene.elect([machine for machine in scene.machines if machine is not leader])
    assert scene.run_for(SOON_SECONDS, scene.write(b"new", successor)), "clients make no progress"
    scene.run_for(SOON_SECONDS, scene.read(leader))


SCRIPTS = read_after_handover, read_after_resets, read_after_restart, read_after_pause
