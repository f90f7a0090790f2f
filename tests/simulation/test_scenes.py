"""Scripted cases that random fault injection rarely reaches, or does not run long enough to finish."""

from collections.abc import Callable
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import Bounds
from madkv.raft.core import Role
from madkv.replica.replica import Replica
from tests.simulation.scenes import LoadedScene
from tools.scenes.scene import core_of
from tools.sim.group import SimulatedReplica

LONG = 1e6


class SnapshotTest(SynchronousTestCase):
    def test_a_restarted_transfer_completes(self) -> None:
        """The receiver stages some chunks, then stays silent until the transfer times out. There are no writes, so the
        next transfer sends the same snapshot.
        """
        scene = LoadedScene(flush_writes=5, log_entries_kept=0, chunk_bytes=100)
        scene.miss_writes(20)
        scene.network.cut.clear()
        follower = scene.replica(scene.follower)
        scene.until(lambda: follower._storage._staged_bytes > 600, 60)  # type: ignore[attr-defined]
        scene.cut(scene.follower)
        scene.run_for(7)
        scene.network.cut.clear()
        scene.until(
            lambda: follower.state_machine.last_applied == scene.replica(scene.first).state_machine.last_applied, 30
        )
        self.assertEqual(scene.group.leader, scene.first)

    @pytest.mark.gate
    def test_a_lagging_follower_catches_up_under_load(self) -> None:
        """After the snapshot, the follower needs the writes made since, which exceed the log's normal retention."""
        scene = LoadedScene(
            flush_writes=40,
            log_entries_kept=200,
            chunk_bytes=4000,
            bounds=Bounds(append_bytes=10_000, in_flight_bytes=40_000, apply_bytes=10_000),
        )
        scene.cut(scene.follower)
        scene.load(600, 800, 380)
        scene.run_for(3)
        before = scene.world.counts["snapshots sent"]
        scene.network.cut.clear()
        progress = core_of(scene.first).progress[scene.follower.member]
        scene.until(lambda: progress.match_index + 200 > core_of(scene.first).commit_index, 30)
        scene.run_for(5)
        self.assertLess(core_of(scene.first).commit_index - progress.match_index, 200)
        self.assertEqual(scene.world.counts["snapshots sent"] - before, 1)

    @pytest.mark.gate
    def test_the_leader_waits_for_a_slow_install(self) -> None:
        """The receiver still replies to heartbeats. Restarting the transfer would let the log move past it again."""
        scene = LoadedScene(
            flush_writes=40,
            log_entries_kept=200,
            chunk_bytes=4000,
            bounds=Bounds(append_bytes=10_000, in_flight_bytes=40_000, apply_bytes=10_000),
        )
        disk, run = scene.follower.disk, scene.follower.disk.run

        def installing_takes_long(*work: Any, **about: Any) -> None:
            if core_of(scene.follower)._following.installing_index is not None:
                disk.hang(9)
            run(*work, **about)

        disk.run = installing_takes_long  # type: ignore[method-assign]
        scene.cut(scene.follower)
        scene.load(100, 80, 380)
        scene.run_for(15)
        scene.network.cut.clear()
        self.catches_up(scene, 60)

    @pytest.mark.slow
    def test_a_transfer_to_a_stalled_disk_is_eventually_aborted(self) -> None:
        """The receiver's reactor keeps replying to heartbeats."""
        scene = LoadedScene(flush_writes=40, log_entries_kept=50, chunk_bytes=4000)
        scene.miss_writes(380)
        scene.follower.disk.hang(10_000)
        scene.network.cut.clear()
        leader = scene.replica(scene.first)
        scene.until(lambda: leader.counted["snapshots_under_way"] == 1, 10)
        scene.run_for(60)
        self.assertEqual(leader.counted["snapshots_given_up"], 0)
        self.assertLess(leader.counted["snapshot_bytes_sent"], 20 * 4000, "retransmissions back off")
        scene.run_for(600)
        self.assertEqual(leader.counted["snapshots_given_up"], 1)

    @pytest.mark.gate
    def test_the_leader_waits_for_a_slow_chunk(self) -> None:
        scene = LoadedScene(flush_writes=40, log_entries_kept=50, chunk_bytes=4000)
        scene.miss_writes(380)
        send, free = scene.network.send, 0.0

        def slowly(sender: int, to: int, arrive: Callable[[], None], size_bytes: int = 0, **about: Any) -> None:
            nonlocal free
            if size_bytes < 2000:
                send(sender, to, arrive, size_bytes, **about)
            elif free <= scene.world.now:  # as on a real connection, do not send a second copy while one is in flight
                free = scene.world.now + 8
                scene.world.later(8, arrive)

        scene.network.send = slowly  # type: ignore[method-assign]
        scene.network.cut.clear()
        self.catches_up(scene, 200)

    @pytest.mark.slow
    def test_the_log_is_retained_for_a_briefly_silent_follower_after_its_snapshot(self) -> None:
        """Otherwise every such pause would cost a snapshot, and each snapshot leaves more to catch up on."""
        scene = LoadedScene(
            flush_writes=40,
            log_entries_kept=250,
            chunk_bytes=4000,
            bounds=Bounds(append_bytes=5000, in_flight_bytes=5000, apply_bytes=10_000),
        )
        scene.cut(scene.follower)
        scene.load(600, 4000, 380)
        scene.run_for(8)
        scene.network.cut.clear()
        core = core_of(scene.first)
        progress = core.progress[scene.follower.member]
        scene.until(lambda: scene.replica(scene.first).counted["snapshots_sent"] == 1, 60)
        self.assertGreater(core.commit_index - progress.match_index, 250)
        scene.cut(scene.follower)
        scene.run_for(1)
        scene.network.cut.clear()
        self.catches_up(scene, 60)

    def catches_up(self, scene: LoadedScene, seconds_max: float) -> None:
        """Assert that the follower catches up within this time, using a single snapshot."""
        core, progress = core_of(scene.first), core_of(scene.first).progress[scene.follower.member]
        scene.until(lambda: progress.match_index + 100 > core.commit_index, seconds_max)
        self.assertEqual(scene.replica(scene.first).counted["snapshots_begun"], 1)

    @pytest.mark.gate
    def test_log_retention_for_a_slow_receiver_is_bounded(self) -> None:
        """Each chunk arrives just before the transfer would time out, so the whole snapshot would never finish."""
        held_max = 100_000
        scene = LoadedScene(flush_writes=5, log_entries_kept=50, log_bytes_held_max=held_max, chunk_bytes=400)
        scene.cut(scene.follower)
        scene.load(40, 100, 380)
        scene.run_for(10)
        scene.follower.disk.delay_max = 5.0
        scene.network.cut.clear()
        leader = scene.replica(scene.first)
        sizes, streams = [], []
        for _ in range(60):
            scene.run_for(1)
            sizes.append(sum(entry.size_bytes for entry in scene.first.disk_image.log))
            oldest = leader._streams.oldest_index
            streams.append(oldest is None or oldest >= leader._storage.snapshot_index)
        self.assertEqual(scene.leader, scene.first)
        self.assertGreater(max(sizes), held_max / 2, "the log is retained up to the limit")
        self.assertLess(max(sizes), held_max * 1.3)
        self.assertTrue(all(streams), "no transfer outlives the log that its receiver needs")


class HangingDiskTest(SynchronousTestCase):
    @pytest.mark.gate
    def test_a_leader_with_a_stalled_disk_is_replaced(self) -> None:
        """Heartbeats need no disk, so it could remain the leader forever without committing anything."""
        scene = LoadedScene(uncommitted_bytes_max=50_000)
        scene.load(50, 10, 380)
        scene.run_for(2)
        scene.first.disk.hang(LONG)
        scene.until(lambda: scene.leader is not scene.first and scene.leader is not None, 5)
        scene.run_for(2)
        done = scene.answers["done"]
        term = core_of(scene.first).term
        scene.run_for(20)
        self.assertGreater(scene.answers["done"] - done, 900)
        self.assertEqual(core_of(scene.first).term, term, "it does not campaign")
        missed = core_of(scene.leader).commit_index
        scene.first.disk.resume()
        scene.run_for(5)
        self.assertGreater(scene.replica(scene.first).state_machine.last_applied, missed)

    def test_a_leader_stalled_on_a_table_flush_is_replaced(self) -> None:
        """Only a table flush hangs, so the entries queued behind it are not even in flight."""
        scene = LoadedScene(uncommitted_bytes_max=50_000, flush_writes=1)
        run = scene.first.disk.run
        hung: list[Any] = []

        def run_but_tables(work: Any, done: Any, *, is_short: bool = False) -> None:
            core = core_of(scene.first)
            if hung or (core._persisting is None and core.log.taken_index >= core._last_to_persist):
                hung.append((work, done))
                scene.first.disk.hang(LONG)
            run(work, done, is_short=is_short)

        scene.first.disk.run = run_but_tables  # type: ignore[method-assign]
        scene.load(50, 10, 380)
        scene.until(lambda: bool(hung), 10)
        scene.until(lambda: scene.leader is not scene.first and scene.leader is not None, 5)

    @pytest.mark.slow
    def test_a_slow_table_flush_is_not_treated_as_a_stall(self) -> None:
        """This happens when the tables exceed memory, for example. Any other leader would be just as slow."""
        scene = LoadedScene(flush_writes=1000)
        for machine in scene.group.machines:
            self.write_tables_slowly(scene.replica(machine), machine)
        scene.load(200, 80, 380)
        scene.run_for(60)
        self.assertIs(scene.leader, scene.first)
        self.assertEqual(scene.answers.keys(), {"done"})

    def write_tables_slowly(self, replica: Replica, machine: SimulatedReplica) -> None:
        run = machine.disk.run

        def run_slowly(*work: Any, **about: Any) -> None:
            if replica._pairs._frozen.values:  # type: ignore[attr-defined]
                machine.disk.hang(2.5)
            run(*work, **about)

        machine.disk.run = run_slowly  # type: ignore[method-assign]

    def test_a_stalled_leader_stays_if_no_other_can_be_elected(self) -> None:
        """With the third replica down, no election can succeed without the stalled leader's vote. It still serves
        reads.
        """
        scene = LoadedScene()
        scene.follower.crash()
        scene.first.disk.hang(LONG)
        scene.put(1, 10)
        scene.run_for(10)
        self.assertIs(core_of(scene.first).role, Role.LEADER)

    @pytest.mark.gate
    def test_deferred_replies_stay_bounded_during_a_stall(self) -> None:
        scene = LoadedScene()
        scene.follower.disk.hang(LONG)
        other = next(each for each in scene.group.machines if each not in (scene.first, scene.follower))
        scene.network.cut |= {(scene.first.number, scene.follower.number), (scene.first.number, other.number)}
        scene.run_for(3)
        scene.network.cut.clear()
        scene.load(50, 10, 100)
        scene.run_for(60)
        core = core_of(scene.follower)
        self.assertNotEqual(core.hard_state, core.saved_hard_state)
        self.assertLess(len(core.held) + len(core._awaiting_persist), 20)
