"""The status of a store with `--partitions`."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from madkv.limits import MIB
from madkv.model.node_id import parse_node
from madkv.model.partitions import PartitionMap
from madkv.monitor.view import View
from madkv.operate.admin import transfer_to
from madkv.status import partitions
from tests.status.canned import Store


def store_of(sizes: Sequence[int], requests: Sequence[int] = ()) -> Store:
    """Return three machines that have been up for 100 s. Machine p leads partition p."""
    store = Store(3, 3, partitions=len(sizes))
    for number in range(3):
        store.change(f"m@kv{number}:1", partition_ports=len(sizes))
        for partition, size in enumerate(sizes):
            name, address = f"s{partition}.{number}", f"kv{number}:{2 + partition}"
            store.slots[name]["address"] = address
            store.responses[f"s{partition}@{address}"] = store.responses.pop(f"s{partition}@kv{number}:1")
            store.change(
                f"s{partition}@{address}",
                role="leader" if number == partition else "follower",
                leader=partition,
                pairs=size // 128,
                pair_bytes=size,
                uptime=100.0,
                calls={"get": [requests[partition] if requests and number == partition else 0]},
            )
    return store


def test_each_partition_has_a_row() -> None:
    store = store_of([11 * MIB, 1024, 0])
    del store.responses["s2@kv2:4"]
    partition_map = PartitionMap(1, "c", [b"", "città/".encode(), b"\xff\n"], [0, 1, 2], [[("kv0", 1)]] * 3)
    assert partitions.table(store.poll().statuses, partition_map) == [
        "partition  leader  copies on     pairs      size  keys from",
        "s0         kv0     kv0 kv1 kv2  90,112  11.0 MiB  ''",
        "s1         kv1     kv0 kv1 kv2       8   1.0 KiB  'città/'",
        "s2         -       kv0 kv1           0       0 B  '\\xff\\n'",
    ]


@pytest.mark.parametrize(
    ("sizes", "requests", "warned"),
    [
        ([30 * MIB, 11 * MIB], [30_000, 11_000], []),
        ([9 * MIB, 0], [9_000, 0], []),
        ([MIB, 19 * MIB], [], ["s1 has 95% of the data"]),
        ([0, 0, 0], [3_000, 14_000, 3_000], ["s1 has 70% of the requests since the servers started"]),
    ],
)
def test_an_imbalance_is_a_warning(sizes: list[int], requests: list[int], warned: list[str]) -> None:
    cluster = store_of(sizes, requests).poll()
    assert [line.partition(":")[0] for line in cluster.warnings] == warned
    assert not cluster.ailments


def test_a_large_partition_leads_to_split_and_a_busy_one_to_top() -> None:
    warnings = store_of([MIB, 19 * MIB], [30_000, 0]).poll().warnings
    assert [line.split("`")[1] for line in warnings] == ["madkv split s1", "madkv top"]


def test_the_page_shows_the_sizes_and_the_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.status.canned.MAP", PartitionMap(1, "c", [b""], [0], [[("kv0", 1)]] * 2))
    shown = View("m.0").update(store_of([20 * MIB, 0]).poll())
    assert "of the data" in shown["warnings"][0]
    assert [group["pair_bytes"] for group in shown["groups"]] == [None, 20 * MIB, 0]


@pytest.mark.parametrize(
    ("count", "spread", "advice"),
    [
        (3, None, "run `madkv copies 3`, and grow the store to more than 3 machines"),
        (4, None, "run `madkv copies 3`"),
        (3, {"copies": 3}, "fewer than 3 machines have ample disk space: add a machine"),
        (4, {"copies": 3, "to_split": 0}, "`madkv split s0` proposes where to divide it"),
        (4, {"copies": 3}, ""),
        (3, {"copies": 3, "moves": ["s0 to kv2:1"]}, ""),
    ],
)
def test_a_low_disk_gets_advice_on_the_next_step(count: int, spread: dict[str, Any] | None, advice: str) -> None:
    store = Store(count, 3)
    assert not partitions.advice_on_space(store.poll().statuses)
    store.change("s0@kv1:1", space="low", spare_bytes=100 * MIB)
    store.change("m@kv0:1", **({"spread": spread} if spread else {}))
    lines = [line for line in store.poll().warnings if "disk space is low" not in line]
    assert [line.endswith(advice) for line in lines] == [True] * bool(advice)


def test_a_machine_is_warned_of_unless_it_has_room_for_snapshots_of_all_its_partitions() -> None:
    store = store_of([MIB, MIB])
    for name, free_mib in {"s0@kv0:2": 600, "s1@kv0:3": 600, "s0@kv1:2": 500, "s1@kv1:3": 500}.items():
        store.change(name, snapshot_growth_bytes=300 * MIB, free_bytes=free_mib * MIB)
    cluster = store.poll()
    [line] = cluster.warnings
    assert line.startswith("kv1:1 would have no room to catch up by snapshot") and "at least 118.0 MiB" in line
    assert not cluster.ailments
    store.change("s0@kv1:2", snapshot_lacks_bytes=MIB)
    cluster = store.poll()
    assert cluster.ailments and not cluster.warnings


def test_a_store_without_partition_ports_gets_no_imbalance_warning() -> None:
    store = store_of([20 * MIB, 0])
    for number in range(3):
        store.change(f"m@kv{number}:1", partition_ports=0)
    assert not store.poll().warnings


@pytest.mark.parametrize(("store", "requests"), [(store_of([0, 0]), 2), (Store(3, 3), 1)])
def test_transfer_leader_also_tells_the_new_leader_if_leaders_are_balanced(store: Store, requests: int) -> None:
    sent: list[object] = []

    def call(*request: object) -> dict[bytes, bytes]:
        sent.append(request)
        return {b"term": b"3"}

    groups: Any = SimpleNamespace(cluster_status=store.poll(), call=call)
    assert transfer_to(parse_node("s0.2"), groups) == 3
    assert len(sent) == requests
