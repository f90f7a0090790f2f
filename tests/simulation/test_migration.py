"""A simulated group is upgraded from an older version. `tools.sim.migration` checks its rules."""

from madkv.levels import FLOOR
from madkv.raft.messages import AppendReply
from tools.scenes.scene import SOON_SECONDS, Scene


def test_a_leader_waits_for_the_old_log_before_it_decides_about_the_fencing_tokens():
    """Until it has applied that log, its group looks like a new one, whose tokens need no raise."""
    scene = Scene(lambda scene: None, seed=1)
    scene.group.skips_migration = False
    for machine in scene.machines:
        machine.old_level = 2
        machine.start()
    leader = scene.elect()
    scene.run_for(SOON_SECONDS)
    assert scene.run_for(SOON_SECONDS, scene.write(b"old", leader))
    scene.network.holds = lambda message: isinstance(message, AppendReply)
    for machine in scene.machines:
        machine.crash()
        machine.old_level = None
        machine.start()
    assert scene.run_for(5.0, lambda: scene.group.leader is not None)
    scene.run_for(0.2)
    scene.network.release(scene.network.holds)
    scene.network.holds = lambda message: False
    assert scene.run_for(5.0, lambda: scene.group.level == FLOOR)
    assert scene.world.counts["migration: tokens raised"]
