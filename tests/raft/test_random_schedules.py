"""Randomised fault schedules. Invariants are checked after every step, and liveness once the faults stop.

A seed determines the whole schedule. To run other seeds, or to reproduce one, use `python -m
tests.raft.test_random_schedules FIRST [LAST]`.
"""

import sys
from collections import Counter
from collections.abc import Callable
from random import Random

import pytest
from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.bounds import ELECTION_TICKS, Bounds
from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import Role
from madkv.raft.messages import Message
from tests import SEED
from tests.raft import group as group_module
from tests.raft import transcript
from tests.raft.group import ELECTION, Group, Node
from tools.sim.invariants import check_configurations

SEEDS = 50
STEPS = 1200
MEMBERSHIP_SEEDS_FROM = 10**12
"""These seeds run a `MembershipSchedule`."""
REORDER_WINDOW = 20
"""The reordering window: each delivery picks from this many of the oldest messages."""


class Schedule:
    """One group and its random faults."""

    sizes: tuple[int, ...] = (1, 2, 3, 3, 3, 4, 5, 5, 7, 9)
    steps = STEPS

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        self.counted: Counter[str] = Counter()
        size = random.choice(self.sizes)
        absent = range(size + 1, size + 1 + random.choice([0, 0, 1, 2]))
        learners = random.sample(range(2, size + 1), random.choice([0, 0, min(1, size - 1)]))
        draw = random.randrange
        self.group = Group(size + len(absent), draw=draw, learners=learners, absent=absent)
        self.loss = random.choice([0, 0.02, 0.1, 0.3])
        self.repeats = random.choice([0, 0.05, 0.2])
        self.is_ordered = random.random() < 0.3
        self.slow = {who: random.choice([1, 1, 0.3, 0.05]) for who in self.group.nodes}
        self.blocked: set[tuple[Member, Member]] = set()
        weights = {
            self.tick: random.choice([6, 20, 40]),
            self.write: 12,
            self.propose: 6,
            self.read: 3,
            self.restart: random.choice([0, 0.3, 1]),
            self.partition: random.choice([0, 0.4, 1]),
            self.change_connection: random.choice([0, 1, 4]),
            self.heal: random.choice([0.2, 0.5, 1]),
            self.change_members: random.choice([0, 1]),
            self.change_voters_jointly: random.choice([0, 1, 3]),
            self.transfer: random.choice([0, 0.5]),
            self.compact: random.choice([0, 1, 3]),
            self.deliver: 40,
            self.overlap: random.choice([0, 6]),
            self.send_slowly: random.choice([0, 2]),
        }
        self.weights: dict[Callable[[], None], float] = weights

    def run(self) -> None:
        """Run the random steps, and then check that the group recovers."""
        for act in self.random.choices([*self.weights], [*self.weights.values()], k=self.steps):
            act()
        self.check_recovery()

    def change_connection(self) -> None:
        """Tell a replica that a connection has closed or reopened, preferably its leader's."""
        core = self.random.choice([*self.group.nodes.values()]).core
        changed = self.random.choice([core.peer_disconnected, core.peer_disconnected, core.peer_connected])
        changed(core.leader or self.node().core.member)
        self.group.collect()

    def node(self) -> Node:
        """Return a random node, choosing a leader half of the time."""
        if self.random.random() < 0.5 and self.group.leaders:
            return self.random.choice(self.group.leaders)
        return self.random.choice(list(self.group.nodes.values()))

    def after(self, node: Node) -> None:
        """Check a node, and move its messages into the network."""
        node.check()
        check_configurations(node.core)
        assert not node.core.lost_index, "an intact disk was mistaken for a rolled-back one"
        self.group.network += node.drain()
        self.group.history.check([node.core])

    def tick(self) -> None:
        """Tick most nodes, which simulates clock drift."""
        for node in self.group.nodes.values():
            if self.random.random() < 0.9:
                node.tick()
                self.group.network += node.drain()

    def write(self) -> None:
        """Complete the current job on some disks."""
        for node in self.group.nodes.values():
            if node.is_busy and self.random.random() < self.slow[node.core.member]:
                self.counted["installed"] += node.is_installing
                node.write()
                self.group.network += node.drain()
                self.group.history.check([node.core])

    def propose(self) -> None:
        node = self.node()
        for _ in range(self.random.choice([1, 1, 5])):
            payload = b"%d" % self.counted["proposals"] + bytes(self.random.choice([0, 0, 200]))
            if node.core.propose(payload) is not None:
                self.counted["proposals"] += 1
        self.after(node)

    def read(self) -> None:
        node = self.node()
        self.counted["reads"] += 1
        self.group.read(node.core.member.replica, self.counted["reads"])
        self.after(node)

    def overlap(self) -> None:
        """Start a read round and a batch without waiting for those in flight, as over a long link."""
        node = self.node()
        if (leading := node.core.leading) is not None:
            leading.reads.start_round(overlaps=True)
            if leading.may_extend_batch:
                leading.extend_batch()
                self.counted["overlaps"] += 1
        self.after(node)

    def send_slowly(self) -> None:
        """Tell a replica that a part of a message has arrived, however long ago that was sent."""
        node = self.random.choice([*self.group.nodes.values()])
        node.core.peer_is_sending(self.node().core.member)
        self.after(node)

    def restart(self) -> None:
        """Crash and restart one node or, one time in ten, all of them."""
        everyone = [who.replica for who in self.group.nodes]
        for number in everyone if self.random.random() < 0.1 else [self.random.choice(everyone)]:
            self.group.restart(number)
            self.counted["restarts"] += 1

    def partition(self) -> None:
        """Partition the network, symmetrically half of the time."""
        everyone = list(self.group.nodes)
        left = self.random.sample(everyone, self.random.randrange(len(everyone)))
        if self.random.random() < 0.5:  # put the leaders in a minority
            left = [node.core.member for node in self.group.leaders] + left[: len(everyone) // 2 - 1]
        blocked = {(one, other) for one in left for other in everyone if other not in left}
        if self.random.random() < 0.5:
            blocked |= {(other, one) for one, other in blocked}
        elif self.random.random() < 0.5:
            blocked = {(other, one) for one, other in blocked}
        self.blocked = blocked
        self.counted["partitions"] += 1

    def heal(self) -> None:
        self.blocked = set()

    def change_members(self) -> None:
        """Add or remove a voter or a learner."""
        node = self.node()
        configuration = node.core.configuration
        who = self.random.choice(list(self.group.nodes))
        voters, learners = configuration.voters - {who}, configuration.learners - {who}
        match self.random.randrange(3):
            case 0:
                voters |= {who}
            case 1:
                learners |= {who}
        if node.core.propose_configuration(Configuration(voters, learners)) is not None:
            self.counted["changes"] += 1
        self.after(node)

    def change_voters_jointly(self) -> None:
        """Change to any set of voters, even a disjoint one, either immediately or once they have responded."""
        node, everyone = self.node(), list(self.group.nodes)
        voters = frozenset(self.random.sample(everyone, self.random.randint(1, len(everyone))))
        joint = node.core.configuration.enter_joint(voters)
        if node.core.leading is not None and self.random.random() < 0.3:
            node.core.leading.request_configuration(joint)
        elif node.core.propose_configuration(joint) is not None:
            self.counted["joint changes"] += joint.is_joint
        self.after(node)

    def transfer(self) -> None:
        node = self.node()
        if node.core.transfer_leadership(self.random.choice(list(self.group.nodes))):
            self.counted["transfers"] += 1
        self.after(node)

    def compact(self) -> None:
        node = self.node()
        before = node.disk.snapshot_index
        node.compact()
        self.counted["compactions"] += node.disk.snapshot_index > before

    def reaches(self, message: Message) -> bool:
        return (message.sender, message.to) not in self.blocked and self.random.random() >= self.loss

    def deliver(self) -> None:
        """Deliver, drop or duplicate a few messages."""
        network = self.group.network
        for _ in range(self.random.choice([1, 4, 10])):
            if not network:
                return
            at = 0 if self.is_ordered else self.random.randrange(min(len(network), REORDER_WINDOW))
            message = network.pop(at)
            if self.random.random() < self.repeats:
                network.append(message)
            if self.reaches(message):
                log = self.group.nodes[message.to].core.log
                last, term = log.last_index, log.last_term
                self.group.deliver(message)
                self.counted["truncations"] += log.term_of(last) != term

    def await_leader(self) -> Node:
        """Return a leader, once it has committed its log or its time for that is up."""
        group = self.group
        group.settle()
        # A candidate whose disk was slow allows the other voters three times as long before it retries.
        slow_disk_ticks = max(node.core._voting_ticks for node in group.nodes.values())
        for _ in range(12 * ELECTION + slow_disk_ticks):
            group.tick()
            group.settle()
            if group.leaders and group.leader.core.commit_index == group.leader.core.log.last_index:
                break
        assert group.leaders, "no leader after healing"
        return group.leader

    def check_recovery(self) -> None:
        """Check that once the faults stop, a leader is elected, serves requests, and catches up all members."""
        group = self.group
        for _ in range(3):  # a removed leader steps down when its removal is committed
            leader = self.await_leader()
            index = leader.core.propose(b"last")
            for _ in range(2 * ELECTION):
                group.tick()
                group.settle()
            if index is not None and leader.core.role is Role.LEADER:
                break
        assert index is not None, "a leader that does not serve"
        leader = group.leader
        group.read(leader.core.member.replica, "last")
        for _ in range(ELECTION_TICKS):
            group.tick()
            group.settle()
        assert any(read.request == "last" for read in leader.reads), "a read that is not released"
        assert leader.core.has_stable_configuration, "a membership change that is never completed"
        for who in leader.core.configuration.members:
            core = group.nodes[who].core
            assert core.applied_index == leader.core.applied_index >= index, f"{who} is left behind"
        self.counted["terms"] += leader.core.term
        self.counted["committed"] += leader.core.commit_index
        self.counted["snapshots"] += sum(node.disk.snapshot_index > 0 for node in group.nodes.values())


class MembershipSchedule(Schedule):
    """A short schedule of a small group that starts with a leader and changes its voters constantly."""

    sizes = (3, 3, 4)
    steps = 150

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.group.elect(1)
        self.weights |= {self.change_voters_jointly: 8, self.time_out: 3, self.partition: 3, self.restart: 1.5}
        self.weights |= {self.tick: 3, self.write: 25, self.heal: 2}

    def time_out(self) -> None:
        """Let the followers forget their leader, and one node campaign."""
        for node in self.group.nodes.values():
            if node.core.role is not Role.LEADER:
                node.core.leader = None
        node = self.random.choice(list(self.group.nodes.values()))
        node.core.campaign()
        self.after(node)


def run(seed: int) -> Counter[str]:
    """Run one seed. If it fails, the error names the seed."""
    schedule = (MembershipSchedule if seed >= MEMBERSHIP_SEEDS_FROM else Schedule)(seed)
    try:
        schedule.run()
    except Exception as error:
        error.add_note(f"python -m tests.raft.test_random_schedules {seed}")
        raise
    return schedule.counted


class RandomSchedulesTest(SynchronousTestCase):
    """Random schedules, with limits low enough to be reached."""

    def test_random_schedules_preserve_safety_and_liveness(self) -> None:
        small(self.patch)
        counted: Counter[str] = Counter()
        first = SEED * SEEDS
        for seed in range(first, first + SEEDS):
            counted += run(seed)
        for what in ("truncations", "restarts", "partitions", "changes", "transfers", "compactions", "installed"):
            self.assertTrue(counted[what], counted)
        self.assertTrue(counted["overlaps"], counted)

    @pytest.mark.slow
    def test_random_joint_consensus_changes_are_safe(self) -> None:
        small(self.patch)
        run_membership_seeds(SEED * SEEDS, SEEDS)


@pytest.mark.slow
@pytest.mark.parametrize("offset", range(0, 2000, 250))  # On a slow host, all at once would exceed a test's time limit.
def test_random_joint_consensus_changes_are_safe_with_many_seeds(offset: int, monkeypatch: pytest.MonkeyPatch) -> None:
    small(monkeypatch.setattr)
    run_membership_seeds(SEED * 2000 + offset, 250)


def run_membership_seeds(offset: int, count: int) -> None:
    first = MEMBERSHIP_SEEDS_FROM + offset
    counted = sum(map(run, range(first, first + count)), Counter())
    assert counted["joint changes"] > count / 2, counted


def small(patch: Callable[[object, str, object], object]) -> None:
    """Lower the limits so that a few entries reach them."""
    patch(
        group_module,
        "BOUNDS",
        Bounds(
            append_bytes=600,
            append_entries=5,
            in_flight_bytes=2000,
            ready_bytes=1000,
            ready_entries=7,
            apply_bytes=600,
            tail_bytes_kept=1000,
        ),
    )


if __name__ == "__main__":
    small(setattr)
    first = int(sys.argv[1])
    total: Counter[str] = Counter()
    for seed in range(first, int(sys.argv[2]) if len(sys.argv) > 2 else first + 1):
        try:
            total += run(seed)
        except Exception as error:
            print(transcript.latest)
            print(f"seed {seed} FAILED: {type(error).__name__}: {error}")
            raise
    print(total)
