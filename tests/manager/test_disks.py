"""A spread store puts its replicas where there is room, and says which partition to split."""

import random

import pytest

from tests.manager.spread_cluster import ClusterWithDisks, SpreadCluster


def test_a_machine_that_runs_low_gives_up_its_largest_partition_that_fits():
    cluster = ClusterWithDisks([9000] * 4, b"m")
    cluster.sizes = {0: 200, 1: 400}
    cluster.settle()
    (shared, *_), (other,) = cluster.voters(0) & cluster.voters(1), cluster.voters(0) - cluster.voters(1)
    cluster.disks = [700 if each == shared else 1500 if each == other else 9000 for each in range(4)]
    cluster.settle()
    assert shared in cluster.voters(0) and shared not in cluster.voters(1)
    assert cluster.moves == 1 and cluster.to_split is None


def test_equal_counts_do_not_undo_a_relief():
    cluster = ClusterWithDisks([500, 5000, 5000, 5000], b"g", b"m", b"t")
    cluster.sizes = dict.fromkeys(range(4), 200)
    cluster.settle()
    assert cluster.load()[0] == 1 and cluster.moves == 2


@pytest.mark.gate
def test_fewer_copies_keep_the_replicas_that_have_room():
    cluster = ClusterWithDisks([500, 5000, 500, 5000, 5000])
    cluster.command(copies=5)
    cluster.settle()
    cluster.sizes, cluster.moves = {0: 400}, 0
    cluster.settle()
    cluster.command(copies=3)
    cluster.settle()
    assert cluster.layout() == [{1, 3, 4}] and cluster.moves == 0


@pytest.mark.gate
def test_machines_are_not_given_up_for_their_silence_before_the_store_was_spread():
    cluster = SpreadCluster(5)
    cluster.now += 3600
    cluster.command(copies=3)
    cluster.register_machine(4)
    assert not cluster.handlers.spreader.reports.conditions().lost
    cluster.register_leader(0)
    assert len(cluster.fsm.voters_of(0)) == 5, "the disks of the others are not known yet"


def test_repairs_count_the_room_that_earlier_ones_will_take():
    cluster = ClusterWithDisks([9000] * 3, b"g", b"m")
    cluster.sizes, cluster.is_filling, cluster.stalled = dict.fromkeys(range(3), 400), False, {0, 1, 2}
    cluster.silent.add(2)
    cluster.disks.append(1000)
    cluster.join()
    cluster.rounds(160)  # long enough for a third repair, which would begin once the second has stalled
    assert cluster.load()[3] == 2


def test_a_split_is_advised_and_placed_although_half_of_its_source_fits_nowhere():
    cluster = ClusterWithDisks([1000, 1000, 1000, 300, 300, 300])
    cluster.sizes = {0: 600}
    cluster.settle()
    assert cluster.to_split is None
    cluster.sizes = {0: 800}
    cluster.settle()
    assert cluster.to_split == 0
    cluster.split(b"m")
    assert cluster.layout() == [{0, 1, 2}, {3, 4, 5}]
    assert cluster.to_split is None


def test_a_split_that_cannot_begin_does_not_keep_its_source_on_full_disks():
    cluster = ClusterWithDisks([500] * 3)
    cluster.sizes = {0: 490}
    cluster.settle()
    cluster.command(split=b"m")
    for _ in range(2):
        cluster.disks.append(5000)
        cluster.join()
    cluster.settle()
    assert cluster.voters(0) & {3, 4} and cluster.fsm.replicas(1)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_nothing_moves_back_and_forth(seed):
    rng = random.Random(seed)
    cluster = ClusterWithDisks([rng.choice((1000, 1500, 3000)) for _ in range(rng.randint(4, 6))], b"g", b"m", b"t")
    cluster.sizes = {each: rng.randrange(500) for each in range(4)}
    layouts = [cluster.layout()]
    for _ in range(60):
        cluster.round()
        if (layout := cluster.layout()) != layouts[-1]:
            assert layout not in layouts
            layouts.append(layout)
    cluster.settle()
    assert all(len(numbers) == 3 for numbers in cluster.layout())
