"""The progress of a snapshot, from the leader's meter to the operator, and the advice on files that are too large."""

import json
from typing import Any

import pytest

from madkv.limits import MIB
from madkv.model.node_id import parse_node
from madkv.monitor.view import View
from madkv.operate.status import facts
from madkv.replica.transfer_meter import RATE_SECONDS, TransferMeter
from madkv.status.query import read_status
from madkv.status.survey import ClusterStatus
from madkv.status.transfers import describe, transfer_lines
from madkv.status.warnings import warnings

GIB = 1024 * MIB


@pytest.fixture
def meter() -> TransferMeter:
    """A snapshot of 1,000 MiB, whose pages take 1,400 MiB."""
    meter = TransferMeter(1000, 1400 * MIB, 1400 * MIB)
    meter.extrapolate(10, 10 * MIB)
    return meter


def send(meter: TransferMeter, seconds: range, rate: int, *, is_preloading: bool = False) -> str:
    for now in seconds:
        meter.sent_bytes += rate
        meter.sample(now, is_preloading=is_preloading)
    return describe(meter.facts())


def test_a_preload_does_not_count_towards_the_remaining_time(meter: TransferMeter) -> None:
    assert send(meter, range(60), MIB // 2, is_preloading=True).endswith("has read its file into memory")
    assert meter.facts()["remaining_seconds"] is None
    assert send(meter, range(60, 63), 50 * MIB) == "18% of about 1000.0 MiB, 50.0 MiB/s, about 17 s left"


def test_a_stalled_transfer_has_no_remaining_time(meter: TransferMeter) -> None:
    assert send(meter, range(5), MIB).endswith("about 16 min left")
    assert send(meter, range(5, 5 + RATE_SECONDS), 0).endswith("no progress at the moment")


@pytest.mark.parametrize("first_bytes", [10, 100 * MIB])
def test_the_pages_bound_an_estimate_from_unusual_pairs(meter: TransferMeter, first_bytes: int) -> None:
    meter.extrapolate(1, first_bytes)
    assert meter.facts()["total_bytes"] in range(450 * MIB, 1400 * MIB + 1)


def test_json_and_the_page_show_a_transfer(meter: TransferMeter) -> None:
    line = send(meter, range(3), MIB)
    leader = read_status(json.dumps({"role": "leader", "term": 1, "transfers": {"1": meter.facts()}}).encode())
    cluster = ClusterStatus(0.0, {parse_node("s0.0"): leader, parse_node("s0.1"): {}}, None, [])
    assert [node["transfer"] for node in facts(cluster)["nodes"]] == [None, meter.facts()]
    assert View("s0.0").update(cluster)["transfers"] == [f"s0.1 is receiving a snapshot: {line}"]


def test_snapshots_that_wait_for_another_share_a_line(meter: TransferMeter) -> None:
    unsent = meter.facts()
    line = send(meter, range(3), MIB)
    transfers = {"s0.0": {"2": unsent}, "s1.1": {"2": meter.facts(), "0": unsent}, "s2.1": {"2": unsent}}
    assert transfer_lines({parse_node(node): {"transfers": each} for node, each in transfers.items()}) == [
        f"s1.2 is receiving a snapshot: {line}",
        f"s1.0 is receiving a snapshot: {describe(unsent)}",
        "waiting for a snapshot, because a machine receives one at a time: s0.2 s2.2",
    ]
    with_own_processes = {parse_node(node): {"transfers": each} for node, each in transfers.items()}
    assert len(transfer_lines(with_own_processes | {parse_node("m.0"): {"partition_ports": 3}})) == 4


@pytest.mark.parametrize("transfers", [[], {"1": 1}, {"1": {"percent": 1}}])
def test_a_malformed_transfer_is_not_a_status(transfers: Any) -> None:
    assert read_status(json.dumps({"transfers": transfers}).encode()) is None


def test_a_large_file_needs_a_split_unless_free_pages_are_the_cause() -> None:
    def advice(file_bytes: int, live_bytes: int) -> list[str]:
        status = {"data_bytes": file_bytes, "live_bytes": live_bytes, "preload_bytes_max": 2 * GIB}
        return warnings({parse_node("s1.0"): status, parse_node("s1.1"): status, parse_node("s1.2"): None})

    assert advice(2 * GIB, 2 * GIB) == []
    assert advice(3 * GIB, 3 * GIB) == [
        "the file of s1.0, s1.1 is too large for quick repairs and backups (3.0 GiB, with memory for 2.0 GiB): "
        "add memory, or divide it with `madkv split s1` and then shrink it with `madkv compact`"
    ]
    (line,) = advice(3 * GIB, GIB)
    assert "madkv compact" in line
    assert "split" not in line
