"""Read cycles: the fast path that starts and finishes ReadIndex rounds without a Ready."""

from random import Random
from typing import Any
from unittest import mock

from madkv.errors import NotLeader
from madkv.raft.messages import Heartbeat
from madkv.replica.applier import Applier
from tests.replica.stepped import Group, ReplicaTestCase, SteppedReplica, put


class ReadCyclesTest(ReplicaTestCase):
    def begin(self, count: int = 3) -> tuple[Group, SteppedReplica]:
        """Return a group and its leader, which has just served a read and so is not idle."""
        group = self.make(count)
        leader = group.elect(0)
        leader.propose(put(b"k", b"old"))
        group.tick(4)
        leader.read(b"k")
        group.settle()
        return group, leader

    def test_reads_need_neither_a_ready_nor_a_tick(self) -> None:
        group, leader = self.begin()
        with mock.patch.object(leader.replica._cycles, "_handle_ready") as handle_ready:
            first = leader.read(b"k")
            group.clock.advance(0)
            during_the_round = leader.read(b"k")
            group.settle()
        self.assertEqual((first, during_the_round, handle_ready.call_count), ([b"old"], [b"old"], 0))

    def test_a_reply_does_not_release_a_read_that_arrived_after_it_was_sent(self) -> None:
        group, leader = self.begin()
        first = leader.read(b"k")
        group.clock.advance(0)
        while isinstance(group.network[0], Heartbeat):
            group.deliver(group.network.popleft())
        group.lost = (Heartbeat,)
        second = leader.read(b"k")
        group.settle()
        self.assertEqual((first, second), ([b"old"], []))
        group.isolated = {0}
        group.until(lambda: bool(second))
        self.assertIsInstance(second[0], NotLeader)

    def test_a_released_read_waits_until_its_index_is_applied(self) -> None:
        group, leader = self.begin()
        with mock.patch.object(Applier, "apply_slice"):
            leader.propose(put(b"k", b"new"))
            group.settle()
            values = leader.read(b"k")
            group.settle()
        self.assertEqual(values, [])
        group.tick()
        self.assertEqual(values, [b"new"])

    def test_a_write_from_the_callback_of_a_read_needs_no_tick(self) -> None:
        group, leader = self.begin()
        answers: list[list[Any]] = []
        leader.replica.read(b"k", lambda pairs: answers.append(leader.propose(put(b"k", b"new"))))
        group.settle()
        self.assertEqual(answers, [[True]])

    def test_full_cycles_give_the_same_results(self) -> None:
        for seed in range(6):
            self.assertEqual(self.results(seed, has_read_cycles=True), self.results(seed, has_read_cycles=False), seed)

    def results(self, seed: int, *, has_read_cycles: bool) -> list[list[Any]]:
        """Run bursts of reads between writes, ticks and a network partition. Return what each burst got at once."""
        rng, results = Random(seed), []
        group, leader = self.begin(rng.choice((1, 3, 5)))
        if not has_read_cycles:
            self.patch(leader.replica._cycles, "wake_for_reads", leader.replica._cycles.wake)
        for step in range(30):
            if step == 20:
                group.isolated = {0}
            if rng.random() < 0.3:
                leader.propose(put(b"k", b"%d" % step))
            group.tick(rng.choice((0, 0, 1, 4)))
            group.settle()
            reads = []
            for _ in range(rng.randint(1, 6)):
                reads.append(leader.read(b"k"))
                if rng.random() < 0.5:
                    group.clock.advance(0)
                if rng.random() < 0.5 and group.network:
                    group.deliver(group.network.popleft())
            group.settle()
            results.append([each if isinstance(each, bytes) else type(each) for values in reads for each in values])
        self.assertEqual(leader.failures, [])
        return results
