"""`madkv status` advises `--alone` only on a machine that has all of the data."""

import pytest

from tests.status.canned import Store


@pytest.mark.parametrize("spread", [{"copies": 3}, {}], ids=["committed", "restarted without a majority"])
def test_only_machines_with_every_partition_are_named(spread):
    store = Store(5, 5, None, partitions=2)
    store.change("m@kv0:1", spread=spread)
    del store.slots["s1.0"]
    assert "start kv1:1 once with `madkv start --alone`" in store.poll([2, 3, 4]).ailments[0]
    assert "restore a backup" in store.poll([1, 2, 3, 4]).ailments[0]


@pytest.mark.parametrize(
    "server",
    [{"last": 0}, {"voters": ["0/d", "1/d", "2/d"], "learners": []}, {"ranges": [["", "m"]]}],
    ids=["empty", "before its admission", "a split that its manager missed"],
)
def test_a_survivor_with_a_part_of_the_data_cannot_go_on_alone(server):
    store = Store(4, 3, None)
    store.change("s0@kv3:1", **server)
    assert "restore a backup" in store.poll([0, 1, 2], given="kv3:1").ailments[0]


@pytest.mark.parametrize("empty", ["s0", "s1"])
def test_damage_is_not_repaired_from_a_machine_that_is_still_joining(empty):
    store = Store(2, 1, partitions=2)
    store.change("s0@kv0:1", damaged=True, first=5)
    store.change(f"{empty}@kv1:1", last=0)
    (line,) = store.poll().ailments
    assert "--salvage" in line and "--alone" not in line
