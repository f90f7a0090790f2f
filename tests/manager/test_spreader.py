"""The managers' side of splits and moves: when a split is published, and when a replica may delete its data."""

import json
from typing import Any

import pytest
from twisted.internet.defer import Deferred

from madkv.errors import NotLeader, Rejected
from madkv.manager.placement import ClusterFSM
from madkv.model.partitions import MANAGERS, PartitionMap
from madkv.model.ranges import KeyRange
from madkv.model.spread import Spread
from madkv.state.operations import SetReplicas, SetSpread
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.registration import RegisterRequest
from tests.manager.spread_cluster import Server, SpreadCluster, at, spread_cluster
from tools.fixtures.servers import DeposedReplica


def published(cluster: SpreadCluster) -> PartitionMap:
    return PartitionMap.decode(codec.take_blob(cluster.client.call(codec.GET_MAP), b"map"))


def refusal(box: Box) -> str:
    return box[b"_error_description"].decode()


# --- Splits -----------------------------------------------------------------------------------------------------------


@pytest.fixture(name="splitting")
def cluster_with_a_target() -> SpreadCluster:
    cluster = spread_cluster(6)
    cluster.command(split=b"m")
    cluster.settle()
    return cluster


def placed(cluster, number):
    assignment = cluster.register_machine(number)
    return assignment.filled, assignment.vacant


def test_the_target_is_hidden_until_it_reports_the_handover(splitting: SpreadCluster) -> None:
    source = splitting.register_leader(0)
    assert (source.split, source.target) == (b"m", {f"s1.{number}": at(number) for number in (3, 4, 5)})
    epoch = splitting.begin_attempt()
    assert splitting.register_leader(1).ownership.ranges == ()
    assert len(published(splitting).replicas) == 1
    assert splitting.register_leader(1, handed_over=epoch).ownership.ranges == (KeyRange(b"m"),)
    source = splitting.register_leader(0)
    assert (source.split, source.ownership.ranges) == (b"", (KeyRange(b"", b"m"),))
    assert (published(splitting).epoch, published(splitting).partition_of(b"m")) == (epoch + 1, 1)


def test_only_one_of_two_leaders_gets_an_attempt(splitting: SpreadCluster) -> None:
    epoch = splitting.fsm.epoch
    assert [splitting.register_leader(0, attempt=epoch).attempt for _ in range(2)] == [epoch + 1, 0]
    assert splitting.fsm.epoch == epoch + 1


@pytest.mark.parametrize("cause", ["attempt", "join", "copies"])
def test_a_handover_is_published_only_in_the_epoch_of_its_attempt(splitting: SpreadCluster, cause: str) -> None:
    """Any later epoch has lifted the fence, so the source may have newer writes."""
    epoch = splitting.begin_attempt()
    {"attempt": splitting.begin_attempt, "join": splitting.join, "copies": lambda: splitting.command(copies=5)}[cause]()
    assert splitting.register_leader(1, handed_over=epoch).ownership.ranges == ()
    assert (splitting.fsm.partitions, splitting.fsm.spread.splitting) == (1, b"m")


def test_only_the_target_can_report_the_handover(splitting: SpreadCluster) -> None:
    splitting.register_leader(0, handed_over=splitting.begin_attempt())
    assert splitting.fsm.partitions == 1


def test_the_target_of_a_cancelled_split_cannot_complete_the_next_one(splitting: SpreadCluster) -> None:
    leftover, ready = splitting.servers[1, 3], splitting.committed[1]
    splitting.command(cancel=True)
    splitting.settle()
    assert not [place for place in splitting.servers if place[0] == 1]
    splitting.command(split=b"t")
    splitting.settle()
    splitting.servers[1, 3] = leftover
    response = splitting.register_server(1, 3, ready=ready, handed_over=splitting.begin_attempt())
    assert "has been replaced" in refusal(response)
    assert splitting.fsm.partitions == 1


def test_a_split_cannot_be_published_before_its_target_has_formed() -> None:
    cluster = spread_cluster(3)
    cluster.command(split=b"m")
    assert isinstance(cluster.apply(SetSpread(cluster.fsm.epoch, Spread(3, splits=(b"m",)))), Rejected)


def test_a_second_split_divides_only_the_partition_that_owns_its_key() -> None:
    known = published(spread_cluster(3, b"t", b"g", b"m"))
    assert [known.partition_of(key) for key in (b"a", b"g", b"m", b"s", b"t")] == [0, 2, 3, 3, 1]


def test_the_rows_restore_a_store_in_the_middle_of_a_split() -> None:
    cluster = spread_cluster(4, b"t")
    cluster.command(split=b"m")
    cluster.settle()
    cluster.begin_attempt()
    rows = dict(cluster.replica._storage.sessions()) | cluster.fsm.take_changes()
    again = ClusterFSM()
    again.restore(again.decode_rows((key, row) for key, row in rows.items() if row is not None), 0)
    for name in ("epoch", "spread", "slots", "addresses", "left", "first_configurations"):
        assert getattr(again, name) == getattr(cluster.fsm, name), name


# --- Moves ------------------------------------------------------------------------------------------------------------


@pytest.fixture(name="moving")
def cluster_with_an_uncommitted_exchange() -> SpreadCluster:
    """s0 moves from machine 2 to 3. The managers have exchanged the roles, but the group has yet to follow."""
    cluster = spread_cluster(3)
    cluster.join()
    cluster.command(drain=2)
    while len(cluster.committed[0].members) < 4:
        cluster.round()
    cluster.stalled.add(0)
    cluster.settle()
    assert (cluster.fsm.voters_of(0), cluster.voters(0)) == ({0, 1, 3}, {0, 1, 2})
    return cluster


def test_a_replica_is_dropped_only_after_its_group_has_committed_the_move(moving: SpreadCluster) -> None:
    assert b"dropped" not in moving.register_server(0, 2)
    moving.committed[0] = moving.fsm.wanted(0)
    moving.register_leader(0)
    assert b"dropped" in moving.register_server(0, 2)


def test_a_leader_of_an_earlier_epoch_cannot_confirm_a_move(moving: SpreadCluster) -> None:
    """It may have been deposed, and the voters may have changed since."""
    moving.register_leader(0, ready=moving.fsm.wanted(0), epoch=moving.fsm.epoch - 1)
    assert b"dropped" not in moving.register_server(0, 2)


def test_a_move_does_not_ban_the_disk_id_that_the_manager_shares(moving: SpreadCluster) -> None:
    disk = moving.servers[0, 2].disk
    assert disk == moving.fsm.slots[MANAGERS, 2].disk
    moving.stalled.clear()
    moving.settle()
    assert disk not in moving.fsm.removed
    assert placed(moving, 2) == ((), ())


def test_the_address_list_of_a_partition_never_shrinks() -> None:
    """A client may be about to use a replica number from its previous map."""
    cluster = spread_cluster(4, b"m")
    lengths = [len(each) for each in published(cluster).replicas]
    cluster.command(drain=3)
    cluster.settle()
    assert [len(each) for each in published(cluster).replicas] == lengths
    assert all(at(3) not in each for each in published(cluster).replicas)


def test_a_dropped_directory_cannot_take_a_new_slot_on_its_machine(moving: SpreadCluster) -> None:
    moving.stalled.clear()
    moving.silent.add(2)
    moving.settle()
    moving.apply(SetReplicas(moving.fsm.epoch, 0, frozenset({0, 1, 3}), frozenset({2})))
    assert b"dropped" in moving.register_server(0, 2)
    assert placed(moving, 2) == ((), (0,))


def test_an_empty_directory_cannot_take_the_slot_of_a_voter() -> None:
    cluster = spread_cluster(3)
    assert placed(cluster, 2) == ((0,), ())
    cluster.servers[0, 2] = Server(b"e" * 16)
    assert "registered on another disk" in refusal(cluster.register_server(0, 2))


def test_a_manager_that_is_behind_a_server_does_not_drop_it(moving: SpreadCluster) -> None:
    """The manager runs on an outdated copy of its directory. The replica may have a slot again."""
    moving.stalled.clear()
    moving.silent.add(2)
    moving.settle()
    assert "knows only epoch" in refusal(moving.register_server(0, 2, epoch=moving.fsm.epoch + 1))


def test_a_manager_that_does_not_lead_drops_no_replica(moving: SpreadCluster) -> None:
    moving.stalled.clear()
    moving.silent.add(2)
    moving.settle()
    request = RegisterRequest(moving.fsm.cluster, 0, 2, moving.servers[0, 2].disk, 3777, 3777, "", 1)
    results: list[Any] = []
    Deferred.fromCoroutine(moving.handlers_on(DeposedReplica()).registrar.register(request)).addBoth(results.append)
    assert isinstance(getattr(results[0], "value", None), NotLeader)


def test_only_the_leader_responds_with_the_latest_map() -> None:
    """Transaction recovery takes a partition that is missing from it for one that has committed nothing."""
    cluster = spread_cluster(3)
    cluster.factory.handlers = cluster.handlers_on(DeposedReplica())
    assert b"map" in cluster.client.call(codec.GET_MAP)
    assert b"map" not in cluster.client.call(codec.GET_MAP, codec.fields(latest=True))


def test_a_move_that_was_planned_in_an_earlier_epoch_is_rejected(moving: SpreadCluster) -> None:
    assert isinstance(moving.apply(SetReplicas(moving.fsm.epoch - 1, 0, frozenset({0, 1, 3}))), Rejected)
    assert moving.layout() == [{0, 1, 2, 3}]


# --- The operator's command -------------------------------------------------------------------------------------------


def test_asking_for_the_progress_does_not_spread_a_store() -> None:
    cluster = SpreadCluster(3)
    assert json.loads(cluster.command()[b"progress"]) == json.loads(cluster.command(cancel=True)[b"progress"]) == {}
    assert cluster.fsm.spread is None


def test_repeating_a_split_does_not_abort_its_attempt(splitting: SpreadCluster) -> None:
    epoch = splitting.begin_attempt()
    assert json.loads(splitting.command(split=b"m")[b"progress"])["splitting"] == "m"
    assert splitting.fsm.epoch == epoch


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"copies": 4}, "3 or 5 copies, not 4"),
        ({"copies": 3, "repair_seconds": 1}, "a repair begins after 10 to"),
        ({"split": b""}, "key"),
        ({"split": b"t"}, "another split is in progress"),
        ({"drain": 8}, "no such machine"),
        ({"drain": 0}, "too few machines"),
    ],
)
def test_an_impossible_request_changes_nothing(fields: dict[str, Any], why: str) -> None:
    cluster = spread_cluster(3)
    cluster.command(split=b"m")
    epoch = cluster.fsm.epoch
    assert why in refusal(cluster.command(**fields))
    assert cluster.fsm.epoch == epoch


def test_only_operators_learn_of_an_obstacle_that_names_keys(splitting: SpreadCluster) -> None:
    splitting.register_leader(0, waits_for="one lease holds both a and z")
    assert json.loads(splitting.command()[b"progress"])["waits"] == ["one lease holds both a and z"]
    assert splitting.handlers.spreader.facts()["waits"] == []


@pytest.mark.parametrize("refused", ["{", "[]", '{"x": "why"}', '{"0": 1}', '{"0": "\\ud800"}'])
def test_a_malformed_list_of_refusals_is_rejected(refused: str) -> None:
    assert "'refused' is malformed" in refusal(spread_cluster(1).register_server(0, 0, refused=refused))
