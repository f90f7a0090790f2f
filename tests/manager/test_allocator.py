"""Which machines hold each partition of a spread store: balancing, repair, draining, and the target of a split."""

import random

import pytest

from madkv.limits import MIB, REPLICAS_MAX
from madkv.manager.allocator import Allocator, Conditions
from madkv.manager.machine_reports import REFUSED_SECONDS
from madkv.model.partitions import MANAGERS
from madkv.state.operations import Promote, Remove, SetReplicas
from tests.manager.spread_cluster import SpreadCluster, spread_cluster

LOST_SECONDS = 40
"""Longer than the repair delay of `spread_cluster`."""


def assert_balanced(cluster: SpreadCluster, machines: set[int], copies: int = 3) -> None:
    """Check that each partition has its copies on these machines, all voting, and that none holds too many."""
    for partition, numbers in enumerate(cluster.layout()):
        assert numbers == cluster.voters(partition) <= machines
        assert len(numbers) == copies
    counts = [cluster.load()[number] for number in machines]
    assert max(counts) - min(counts) <= 1


def test_without_copies_every_machine_holds_every_partition() -> None:
    cluster = SpreadCluster(4)
    cluster.split(b"m")
    cluster.join()
    cluster.settle()
    assert cluster.layout() == [set(range(5))] * 2
    assert cluster.voters(0) == cluster.voters(1)


def test_a_store_with_too_few_machines_for_its_copies_gets_them_as_machines_join() -> None:
    cluster = spread_cluster(1, b"m")
    for _ in range(2):
        cluster.join()
        cluster.settle()
    assert_balanced(cluster, {0, 1, 2})


@pytest.mark.parametrize(("before", "after"), [(3, 5), (5, 3)])
def test_the_number_of_copies_can_change(before: int, after: int) -> None:
    cluster = spread_cluster(6, b"m", copies=before)
    assert_balanced(cluster, set(range(6)), before)
    cluster.command(copies=after)
    cluster.settle()
    assert_balanced(cluster, set(range(6)), after)


def test_a_new_machine_takes_its_share_one_replica_at_a_time() -> None:
    cluster = spread_cluster(3, b"g", b"m", b"t")
    cluster.join()
    for _ in range(15):
        cluster.round()
        filling = [3 in numbers - cluster.fsm.voters_of(each) for each, numbers in enumerate(cluster.layout())]
        assert sum(filling) <= 1
    assert_balanced(cluster, {0, 1, 2, 3})


def test_a_replica_stays_if_moving_it_would_not_improve_the_balance() -> None:
    cluster = spread_cluster(3)
    cluster.join()
    cluster.settle()
    assert cluster.layout() == [{0, 1, 2}]


def test_balancing_waits_for_a_silent_machine() -> None:
    cluster = spread_cluster(3, b"m")
    cluster.silent.add(2)
    cluster.rounds(10)
    cluster.join()
    cluster.rounds(10)
    assert cluster.layout() == [{0, 1, 2}] * 2
    cluster.silent.clear()
    cluster.settle()
    assert_balanced(cluster, {0, 1, 2, 3})


def test_balancing_waits_for_a_split() -> None:
    """A move would compete with the copy, and lift its fence."""
    cluster = spread_cluster(3, b"m")
    cluster.command(split=b"t")
    cluster.settle()
    cluster.join()
    epoch = cluster.begin_attempt()
    cluster.rounds(20)
    assert cluster.fsm.epoch == epoch


def test_the_replicas_of_a_lost_machine_are_rebuilt_after_the_delay() -> None:
    cluster = spread_cluster(4, b"m")
    before = cluster.layout()
    cluster.silent.add(0)
    cluster.rounds(25)
    assert cluster.layout() == before
    cluster.rounds(LOST_SECONDS)
    assert_balanced(cluster, {1, 2, 3})
    cluster.silent.clear()
    cluster.settle()
    assert_balanced(cluster, {0, 1, 2, 3})


def test_a_lost_machine_keeps_its_votes_if_no_other_can_take_them() -> None:
    cluster = spread_cluster(3)
    cluster.silent.add(2)
    cluster.rounds(LOST_SECONDS)
    assert cluster.voters(0) == {0, 1, 2}
    assert Allocator(cluster.fsm, Conditions(frozenset({2}), frozenset({2}))).stuck() == [0]


def test_votes_are_exchanged_one_at_a_time() -> None:
    """With all three at once, the leader would find no successor among the voters."""
    cluster = spread_cluster(6)
    cluster.lags = {(0, number): 5000 for number in (3, 4, 5)}  # Each move stalls, so that the next one begins.
    for number in cluster.voters(0):
        cluster.command(drain=number)
    cluster.rounds(3 * LOST_SECONDS)
    assert (cluster.layout(), cluster.voters(0)) == ([set(range(6))], {0, 1, 2})
    cluster.lags.clear()
    for _ in range(20):
        before = cluster.voters(0)
        cluster.round()
        assert len(cluster.voters(0) - before) <= 1
    assert cluster.layout() == [{3, 4, 5}]


def test_a_drain_ends_if_a_removal_leaves_too_few_machines_for_the_copies() -> None:
    """Otherwise the drained machine would stay idle, and the group would shrink to one voter."""
    cluster = spread_cluster(4)
    cluster.command(drain=2)
    cluster.settle()
    assert cluster.apply(Remove(cluster.fsm.slots[MANAGERS, 3].disk)) is None
    assert cluster.fsm.spread.draining == set()


def test_a_later_drain_replaces_an_earlier_one_if_only_one_machine_can_leave() -> None:
    cluster = spread_cluster(4)
    cluster.command(drain=2)
    cluster.settle()
    cluster.silent.add(3)
    cluster.command(drain=3)
    cluster.settle()
    assert cluster.voters(0) == {0, 1, 2}


def test_a_sole_voter_and_its_standby_stay_until_a_third_machine_has_room() -> None:
    """A group cannot exchange its only voter, and the standby has the only other copy."""
    cluster = spread_cluster(2, b"m")
    cluster.full.add(2)
    cluster.join()
    cluster.rounds(60)
    assert (cluster.layout(), cluster.voters(0), cluster.voters(1)) == ([{0, 1}] * 2, {0}, {0})
    cluster.full.clear()
    cluster.settle()
    assert cluster.voters(0) == cluster.voters(1) == {0, 1, 2}


def test_a_standby_gets_no_vote_before_it_has_caught_up() -> None:
    cluster = spread_cluster(4)
    cluster.stalled.add(0)
    cluster.command(drain=0)
    cluster.settle()
    assert (cluster.layout(), cluster.fsm.voters_of(0)) == ([{0, 1, 2, 3}], {0, 1, 2})


def test_another_machine_is_chosen_if_the_new_one_is_lost() -> None:
    cluster = spread_cluster(5)
    cluster.command(drain=0)
    cluster.round()
    assert cluster.layout() == [{0, 1, 2, 3}]
    cluster.silent.add(3)
    cluster.rounds(2 * LOST_SECONDS)
    assert cluster.layout() == [{1, 2, 4}]


def test_a_machine_without_room_for_the_partition_is_passed_over() -> None:
    cluster = spread_cluster(5)
    cluster.command(drain=0)
    cluster.register_machine(3, free_bytes=500 * MIB)
    cluster.register_leader(0, size=500 * MIB)
    assert cluster.layout() == [{0, 1, 2, 4}]


def test_a_machine_that_has_refused_a_replica_gets_it_again_only_later() -> None:
    cluster = spread_cluster(4)
    cluster.command(drain=0)
    cluster.round()
    cluster.register_machine(3, refused={0: "its port is taken"})
    cluster.register_leader(0)
    cluster.rounds(REFUSED_SECONDS / 2)
    assert cluster.layout() == [{0, 1, 2}]
    assert cluster.handlers.spreader.facts()["waits"] == ["10.0.0.3:3777 cannot take s0: its port is taken"]
    cluster.rounds(REFUSED_SECONDS)
    assert cluster.layout() == [{1, 2, 3}]


def test_the_target_of_a_split_goes_to_the_emptiest_machines() -> None:
    cluster = spread_cluster(7)
    cluster.full.add(4)
    cluster.split(b"m")
    assert cluster.layout() == [{0, 1, 2}, {3, 5, 6}]


def test_a_split_waits_until_enough_machines_can_take_its_target() -> None:
    cluster = spread_cluster(3)
    cluster.full.add(1)
    cluster.command(split=b"m")
    cluster.settle()
    assert not cluster.fsm.replicas(1)
    (why,) = cluster.handlers.spreader.facts()["waits"]
    assert why.startswith("10.0.0.1:3777 cannot take s1: it needs 48 MiB")


def test_a_target_that_loses_a_machine_before_it_has_started_is_discarded() -> None:
    cluster = spread_cluster(6)
    cluster.command(split=b"m")
    cluster.round()
    allocator = Allocator(cluster.fsm, Conditions(silent=frozenset({4})))
    assert allocator.place_target(has_started=True) is None
    assert allocator.place_target(has_started=False) == SetReplicas(cluster.fsm.epoch, 1, frozenset())


@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(each, marks=pytest.mark.slow) for each in range(5, 40))])
def test_any_sequence_of_events_ends_in_balance_without_endangering_a_partition(seed: int) -> None:
    """Each round checks that no voter is dropped, and that no group shrinks or exchanges all its voters."""
    rng = random.Random(seed)
    cluster = spread_cluster(rng.randint(3, 6), *rng.sample((b"g", b"m", b"t"), rng.randint(0, 3)))
    for _ in range(12):
        number, event = rng.choice(cluster.machines), rng.randrange(6)
        if event == 0 and len(cluster.machines) < REPLICAS_MAX:
            cluster.join()
        elif event == 1:
            cluster.command(drain=number)
        elif event == 2:
            cluster.silent = set() if cluster.silent else {number}
        elif event == 3:
            cluster.full ^= {number}
        elif event == 4:
            cluster.stalled ^= {rng.randrange(cluster.fsm.partitions)}
        elif event == 5:
            cluster.command(copies=rng.choice((3, 3, 5)) if len(cluster.machines) >= 5 else 3)
        cluster.rounds(rng.choice((5, 5, 5, 10, 20, LOST_SECONDS)))
    cluster.silent, cluster.full, cluster.stalled = set(), set(), set()
    cluster.settle()
    spread = cluster.fsm.spread
    assert_balanced(cluster, set(cluster.machines) - spread.draining, spread.copies)
    assert {place for place in cluster.fsm.slots if place[0] < cluster.fsm.partitions} == cluster.servers.keys()


def waits_of(cluster: SpreadCluster) -> list[str]:
    return cluster.handlers.spreader.facts()["waits"]


def test_the_operator_learns_why_a_new_machine_gets_no_share() -> None:
    cluster = spread_cluster(3, b"m")
    cluster.full.add(3)
    cluster.join()
    cluster.settle()
    assert [why[:46] for why in waits_of(cluster)] == ["10.0.0.3:3777 cannot take s0: it needs 48 MiB "]


def test_the_operator_learns_that_a_drain_holds_up_a_repair() -> None:
    cluster = spread_cluster(4)
    cluster.command(drain=2)
    cluster.settle()
    assert waits_of(cluster) == []
    cluster.silent.add(3)
    cluster.rounds(LOST_SECONDS)
    assert waits_of(cluster) == ["10.0.0.2:3777 cannot take s0: it is being removed; `madkv copies` would keep it"]


def test_the_operator_learns_that_a_lost_machine_keeps_its_vote_among_the_managers() -> None:
    cluster = spread_cluster(4)
    assert cluster.apply(Promote(MANAGERS, (1, 2))) is None
    cluster.silent.add(2)
    cluster.rounds(2 * LOST_SECONDS)
    assert cluster.layout() == [{0, 1, 3}]
    assert waits_of(cluster) == ["10.0.0.2:3777 is given up, but its manager still votes: start it, or remove it"]


def test_three_voters_go_on_alone_if_the_fourth_is_lost_and_the_fifth_removed() -> None:
    """With the vote of the lost machine, they would survive no further loss."""
    cluster = spread_cluster(6, copies=5)
    assert cluster.apply(Remove(cluster.fsm.slots[MANAGERS, 4].disk)) is None
    lost = frozenset({3, 5})
    assert Allocator(cluster.fsm, Conditions(lost, lost)).wanted == {0: {0, 1, 2}}
