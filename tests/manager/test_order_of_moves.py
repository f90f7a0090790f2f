"""How many replicas of a spread store move at a time, and in which order."""

import pytest

from madkv.manager.allocator import Allocator, Conditions
from madkv.manager.machine_reports import SILENT_SECONDS, STALLED_SECONDS
from madkv.model.partitions import MANAGERS
from madkv.state.operations import Remove, SetReplicas
from madkv.status.partitions import changes
from tests.manager.spread_cluster import ROUND_SECONDS, SpreadCluster

pytestmark = pytest.mark.slow


class SlowCluster(SpreadCluster):
    """Its partitions have these voters. A new replica lags, and gains a little in each round unless it is stuck."""

    def __init__(self, machines, *layout, copies=3):
        self.stuck, self.is_slow = set(), False
        super().__init__(3)
        for number in range(1, len(layout)):
            self.split(b"%d" % number)
        for _ in range(3, machines):
            self.join()
        self.settle()
        for partition, voters in enumerate(layout if copies else ()):
            voters = frozenset(map(int, voters))
            assert self.apply(SetReplicas(self.fsm.epoch, partition, voters)) is None
            self.committed[partition] = self.fsm.wanted(partition)
        if copies:
            self.command(copies=copies, repair_seconds=3600)
        self.is_slow = True

    def register_leader(self, partition, **report):
        for place in self.standbys() if self.is_slow else ():
            lag = self.lags.setdefault(place, 1000)
            if place[0] == partition and lag and place not in self.stuck:
                self.lags[place] = lag - 1
        return super().register_leader(partition, **report)

    def standbys(self):
        return [place for place, slot in sorted(self.fsm.slots.items()) if slot.is_standby and place[0] != MANAGERS]

    def filling(self):
        return [place for place in self.standbys() if self.lags.get(place, 1000 * self.is_slow)]

    def finish(self, place):
        """Let a new replica catch up and take its vote. The former voter does not lag."""
        self.lags |= {(place[0], number): 0 for number in (*self.voters(place[0]), place[1])}
        self.rounds(4 * ROUND_SECONDS)

    def lose(self, *numbers):
        """Stop machines, and begin their repair as `madkv remove` does."""
        self.silent.update(numbers)
        full, self.full = self.full, set(self.machines)  # No balancing may begin before the managers notice.
        self.rounds(SILENT_SECONDS + ROUND_SECONDS)
        self.full = full
        for number in numbers:
            self.command(drain=number)

    def lines(self):
        return changes(self.handlers.spreader.facts())


@pytest.mark.parametrize("is_lost", [False, True])
def test_four_machines_move_one_replica_at_a_time(is_lost):
    cluster = SlowCluster(4, "012", "013", "023", "123")
    cluster.lose(3) if is_lost else cluster.command(drain=3)
    for _ in range(3):
        cluster.rounds(2 * STALLED_SECONDS)
        (place,) = cluster.filling()
        cluster.finish(place)
    assert cluster.layout() == [{0, 1, 2}] * 4


def test_seven_machines_move_two_replicas_at_a_time():
    cluster = SlowCluster(7, "016", "236", "456", "126")
    cluster.command(drain=6)
    cluster.rounds(20)
    assert len({number for _, number in cluster.filling()}) == len(cluster.filling()) == 2


@pytest.mark.gate
def test_a_machine_fills_one_replica_at_a_time():
    cluster = SlowCluster(7, "016", "016")
    cluster.full.update((2, 3, 4))
    cluster.command(drain=6)
    cluster.rounds(20)
    assert cluster.filling() == [(0, 5)]


@pytest.mark.gate
def test_a_repair_comes_before_a_drain():
    cluster = SlowCluster(5, "013", "123", "024")
    cluster.lose(4)
    cluster.command(drain=3)
    cluster.rounds(20)
    assert [partition for partition, _ in cluster.filling()] == [2]


def test_the_partition_with_the_fewest_copies_is_repaired_first():
    cluster = SlowCluster(7, "01235", "01246", "01256", copies=5)
    cluster.lose(5, 6)
    cluster.rounds(20)
    assert [partition for partition, _ in cluster.filling()] == [2]


@pytest.mark.gate
def test_a_partition_without_a_majority_holds_up_no_other_repair():
    cluster = SlowCluster(5, "034", "014")
    cluster.lose(3, 4)
    cluster.rounds(20)
    assert cluster.filling() == [(1, 2)]
    assert "waiting: s0 has no leader" in cluster.lines()


@pytest.mark.parametrize("silenced", ["the receiver", "a second voter"])
def test_a_move_that_loses_a_machine_holds_up_no_other(silenced):
    cluster = SlowCluster(6, "015", "235")
    cluster.full.update((2, 3, 0, 1))
    cluster.lose(5)
    cluster.rounds(20)
    assert cluster.filling() == [(0, 4)]
    cluster.full.remove(0)
    cluster.silent.add(4 if silenced == "the receiver" else 1)
    cluster.rounds(SILENT_SECONDS + 2 * ROUND_SECONDS)
    assert 1 in dict(cluster.filling())


@pytest.mark.gate
def test_a_move_without_progress_holds_up_no_other_until_it_goes_on():
    cluster = SlowCluster(4, "013", "023", "123")
    cluster.stuck.add((0, 2))
    cluster.command(drain=3)
    cluster.rounds(STALLED_SECONDS)
    assert cluster.filling() == [(0, 2)]
    cluster.rounds(STALLED_SECONDS)
    assert cluster.lines() == [
        "moving s0 to 10.0.0.2:3777",
        "moving s1 to 10.0.0.1:3777",
        "moving later: s2",
        "waiting: the move of s0 to 10.0.0.2:3777 makes no progress",
    ]
    cluster.lags[0, 2] = 5000
    cluster.round()
    cluster.stuck.clear()
    cluster.finish((1, 1))
    assert cluster.filling() == [(0, 2)]


def test_further_moves_avoid_a_machine_on_which_one_makes_no_progress():
    cluster = SlowCluster(5, "013", "013", "012", "012")
    cluster.stuck.add((0, 4))
    cluster.command(drain=3)
    cluster.rounds(2 * STALLED_SECONDS)
    assert cluster.filling() == [(0, 4), (1, 2)]


def test_a_receiver_that_returns_finishes_its_move_before_it_gets_another():
    cluster = SlowCluster(4, "013", "013")
    cluster.command(drain=3)
    cluster.rounds(20)
    cluster.silent.add(2)
    cluster.stuck.add((0, 2))
    cluster.rounds(2 * STALLED_SECONDS)
    cluster.silent.clear()
    cluster.round()
    assert cluster.filling() == [(0, 2)]


def test_the_moves_of_a_leader_that_reports_no_progress_count_as_running():
    """Leaders of 0.9.0 and older."""
    cluster = SlowCluster(4, "013", "023")
    register = cluster.register_leader
    cluster.register_leader = lambda partition: register(partition, learners=None)
    cluster.command(drain=3)
    cluster.rounds(3 * STALLED_SECONDS)
    assert cluster.filling() == [(0, 2)]


def test_a_machine_that_will_hold_everything_gets_one_partition_at_a_time():
    """Its replicas remain standbys, and must not count as moves once they have caught up."""
    cluster = SlowCluster(3, "012", "012", copies=0)
    cluster.join()
    for partition in range(2):
        cluster.rounds(20)
        assert cluster.filling() == [(partition, 3)]
        cluster.finish((partition, 3))
    assert cluster.handlers.spreader.facts()["at_rest"]


def test_two_voters_keep_their_votes_while_their_next_replica_is_queued():
    """A sole voter might be damaged, and could not fill it."""
    cluster = SlowCluster(3, "012", "012", copies=0)
    cluster.join()
    cluster.rounds(20)
    assert cluster.apply(Remove(cluster.fsm.slots[MANAGERS, 2].disk)) is None
    allocator = Allocator(cluster.fsm, Conditions(filling={(0, 3)}))
    assert allocator.next_change(1, cluster.fsm.wanted(1), (), cluster.fsm.epoch) is None


def test_queued_moves_remain_among_the_moves_and_are_no_obstacle():
    """Scripts wait until `moves` is empty, and `madkv remove` gives up on a dead machine's drain if it `waits`."""
    cluster = SlowCluster(4, "013", "023")
    cluster.lose(3)
    cluster.rounds(20)
    facts = cluster.handlers.spreader.facts()
    assert facts["moves"] == ["s0 to 10.0.0.2:3777", "s1 to 10.0.0.1:3777"]
    assert (facts["queued"], facts["waits"], facts["at_rest"]) == (["s1 to 10.0.0.1:3777"], [], False)
