"""Scenes about closed connections between replicas."""

from tools.scenes.scene import SOON_SECONDS, Scene, core_of, with_settings

FAILOVER_SECONDS_MAX = 0.3
"""Half of the shortest election timeout."""


@with_settings(replicas=5)
def leader_is_killed(scene: Scene) -> None:
    """The leader's process is killed during a write. Its connections close, so no follower waits for its timeout."""
    leader = scene.elect()
    scene.run_for(SOON_SECONDS)
    scene.write(b"in flight", leader)
    scene.run_for(scene.world.rng.uniform(0, 0.01))
    scene.world.note("killed", lambda: str(leader))
    leader.kill()
    killed_at = scene.world.now
    successor = scene.elect()
    assert scene.world.now - killed_at < FAILOVER_SECONDS_MAX, "until an election timeout, clients make no progress"
    scene.run_for(SOON_SECONDS, scene.read(successor))


def links_are_reset(scene: Scene) -> None:
    """The leader's connection to one follower is reset, and then that to the other. The leader stays in office."""
    leader = scene.elect()
    term = core_of(leader).term
    scene.run_for(SOON_SECONDS)
    for follower in scene.machines:
        if follower is not leader:
            scene.world.note("link reset", lambda follower=follower: f"{leader} to {follower}")  # type: ignore[misc]
            scene.group.connections.close(leader, follower)
            scene.run_for(SOON_SECONDS, lambda: not scene.group.connections.closed)
    scene.run_for(SOON_SECONDS)
    assert core_of(leader).led_term == term, "during a needless election, clients make no progress"


SCRIPTS = leader_is_killed, links_are_reset
