"""What `madkv status` and the metrics say about zones."""

import json

import pytest

from madkv.monitor.metrics import _of_placement
from madkv.monitor.view import View
from madkv.operate.status import facts
from madkv.status import zones
from madkv.status.query import read_status
from tests.status.canned import SLOW, Store


def zoned(letters, voters=3, **spread):
    """Each letter is a machine's zone, and a hyphen stands for none. The first machines vote."""
    store = Store(len(letters), voters)
    labels = {str(number): zone for number, zone in enumerate(letters) if zone != "-"}
    for number, zone in enumerate(letters):
        address = f"m@kv{number}:1"
        store.change(address, machine=True, zone=zone.strip("-"), zones=labels)
        if spread:
            store.change(address, spread=spread)
    return store


def groups_at_risk(store):
    metrics = {each.name: each.samples[0].value for each in _of_placement(store.responses["m@kv0:1"])}
    return metrics["madkv_zone_risk_groups"]


@pytest.mark.parametrize("store", [zoned("abc"), zoned("abc-"), zoned("aabbc", 5), zoned("abcd-", 5)])
def test_spread_voters_survive_a_zone(store):
    cluster = store.poll()
    assert zones.survival(cluster.statuses)[1] == "survives the failure of any one zone"
    assert facts(cluster)["survives_zone"] and View("s0").update(cluster)["survives_zone"]
    assert (cluster.remarks, groups_at_risk(store)) == ([], 0)


@pytest.mark.parametrize(
    ("letters", "cut", "survives"), [("abc", (1, 2), False), ("aabbc", (2, 3), False), ("aabcc", (0, 3), True)]
)
def test_the_voters_outside_each_zone_must_be_able_to_elect_a_leader(letters, cut, survives):
    store = zoned(letters, len(letters))
    store.cut(*cut)
    cluster = store.poll()
    assert facts(cluster)["survives_zone"] is survives
    assert any("some machines cannot connect to each other" in line for line in cluster.warnings) != survives


def test_a_store_without_labels_says_nothing():
    store = zoned("---")
    cluster = store.poll()
    assert zones.survival(cluster.statuses) == cluster.remarks == facts(cluster)["zones"] == []
    assert (facts(cluster)["survives_zone"], groups_at_risk(store)) == (None, 0)


@pytest.mark.parametrize(
    ("store", "advice"),
    [
        (zoned("ab-"), "restart kv2:1 with --zone"),
        (zoned("aab"), "needs three zones and has 2"),
        (zoned("aabc", copies=3, draining=[3]), "needs three zones and has 2"),
        (zoned("aabc"), "until you run `madkv copies 3`"),
        (zoned("aabc", copies=3, moves=["s0 to kv3:1"]), "so wait"),
        (zoned("aabc", copies=3), "so wait"),
        (zoned("aaabc", 5, copies=5), "add a machine in b or c"),
        (zoned("aabbc", copies=3, at_rest=True), "no machine in c takes"),
        (zoned("aabbc", copies=3, at_rest=True, silent=[4]), "so wait"),
    ],
)
def test_a_risk_is_a_warning_with_the_step_that_helps(store, advice):
    cluster = store.poll()
    (warning,) = cluster.warnings
    assert advice in warning
    assert (cluster.ailments, facts(cluster)["survives_zone"], groups_at_risk(store)) == ([], False, 2)


@pytest.mark.parametrize("change", [{"zone": "a"}, {"zone": ""}, {"damaged": True}, {"waits_for_space": True}])
def test_an_outdated_label_or_an_unfit_voter_gives_no_safety(change):
    store = zoned("abc")
    store.change("m@kv2:1", **change)
    assert facts(store.poll())["survives_zone"] is False


def test_a_zone_is_named_once_all_of_its_machines_are_silent():
    store, line = zoned("abcabc"), "no machine in zone c answers"
    cluster = store.poll([2, 5])
    assert line in cluster.ailments and line in store.poll([2, 5], SLOW).ailments
    assert cluster.warnings[0].endswith("start, repair or wait for kv2:1, kv5:1")
    assert line not in store.poll([2]).ailments


@pytest.mark.parametrize("labels", [[], {"x": "a"}, {"1" * 5000: "a"}, {"1": 1}, {"1": "\x1b"}])
def test_malformed_labels_are_refused(labels):
    for field in "zone", "zones":
        assert read_status(json.dumps({field: labels}).encode()) is None
