"""Scenes in which a group runs two versions of MadKV, or its format level is raised."""

from madkv.levels import SESSION_LIMITS
from madkv.state.operations import OpenSession
from tools.scenes.scene import CLIENT_ID, SOON_SECONDS, Scene, with_settings
from tools.sim.group import Machine


def _roll_back(scene: Scene, machine: Machine) -> None:
    """Restart a replica on the first version, which refuses a newer directory."""
    scene.world.note("rolled back", lambda: str(machine))
    machine.crash()
    machine.known_level = 1
    newest = machine.disk_image.layout
    machine.start()
    refused = scene.world.counts["refused by an older version"]
    assert refused == (newest > 1), "an older version opens a newer directory"


def one_replica_is_old(scene: Scene) -> None:
    """The operator tries to raise the format level while a replica still runs the first version."""
    leader = scene.elect()
    _roll_back(scene, next(machine for machine in scene.machines if machine is not leader))
    scene.run_for(SOON_SECONDS)
    scene.raise_level()
    assert scene.world.counts["level refused"] == 1, "the level was raised while a replica ran an older version"


def replica_is_rolled_back(scene: Scene) -> None:
    """After the format level is raised, the operator rolls a replica back to the first version."""
    leader = scene.elect()
    scene.raise_level()
    _roll_back(scene, next(machine for machine in scene.machines if machine is not leader))
    scene.run_for(SOON_SECONDS)


@with_settings(flush_writes=5, log_entries_kept=0, restart_ticks=0)
def replica_with_a_snapshot_is_rolled_back(scene: Scene) -> None:
    """A replica is rolled back after it reached the new format level through a snapshot rather than a log entry."""
    leader = scene.elect()
    follower = next(machine for machine in scene.machines if machine is not leader)
    scene.leave_behind(follower, leader, scene.raise_level)
    scene.network.holds = lambda message: False
    assert scene.run_for(2.0, lambda: scene.world.counts["snapshots installed"] > 0), "clients make no progress"
    _roll_back(scene, follower)
    scene.run_for(SOON_SECONDS)


def session_is_idle_in_a_mixed_group(scene: Scene) -> None:
    """A session is idle for longer than the next format level allows, but within the current level's limit."""
    leader = scene.elect()
    _roll_back(scene, next(machine for machine in scene.machines if machine is not leader))
    session = scene.propose(OpenSession(CLIENT_ID), leader)
    scene.run_for(SOON_SECONDS, scene.write(b"old", leader, session, 1))
    seconds = SESSION_LIMITS[1].life_ms // 2000
    scene.world.note("time passes", lambda: f"{leader} {seconds // 60} minutes")
    leader.clock.jump(seconds)
    scene.run_for(SOON_SECONDS, scene.write(b"new", leader, session, 2))
    scene.run_for(SOON_SECONDS)
