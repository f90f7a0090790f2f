"""What a client makes of a node of an older version. tests/e2e tries that with real releases."""

import json
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, succeed

from madkv.client.core.old_stores import doubt_about
from madkv.errors import ProtocolError, TooOld
from madkv.levels import FLOOR
from madkv.model.old_nodes import PEER_LEVEL

RUNNING = {"version": "0.13.0", "role": "follower", "leader": 0, "epoch": 1, "level": 8, "applied": 7, "last": 7}


def outcome(status):
    connection = SimpleNamespace(call=lambda command, fields: succeed({b"status": json.dumps(status).encode()}))
    results = []
    asking = Deferred.fromCoroutine(doubt_about(connection, "kv0:3777"))
    asking.addCallbacks(results.append, lambda failure: results.append(failure.value))
    return results[0]


def test_the_level_that_a_client_demands_is_the_floor():
    assert PEER_LEVEL == FLOOR


@pytest.mark.parametrize(
    "status",
    [RUNNING, RUNNING | {"version": "0.12.0", "last": 9}, {"version": "0.12.0", "role": "leader", "leader": 0}, {}],
    ids=["unfinished upgrade", "older version", "older version in memory", "no version"],
)
def test_a_store_below_the_floor_is_refused_with_the_step_to_take(status):
    error = outcome(status)
    assert isinstance(error, TooOld) and str(error).startswith("kv0:3777 runs MadKV 0.13.0 or older")
    assert "madkv finish-upgrade" in str(error)


@pytest.mark.parametrize(
    "status",
    [RUNNING | {"level": 9}, RUNNING | {"version": "0.14.0"}, {"version": "0.13.0", "role": "leader", "leader": 0}],
    ids=["finished upgrade", "this version", "in memory"],
)
def test_a_node_at_the_floor_or_of_this_version_is_used(status):
    assert outcome(status) is None


@pytest.mark.parametrize(
    "status",
    [
        RUNNING | {"last": 9},
        RUNNING | {"is_behind": True},
        RUNNING | {"leader": None},
        RUNNING | {"epoch": 0},
        {"version": "0.13.0", "role": "starting"},
        RUNNING | {"version": "0.12.0", "leader": None},
    ],
    ids=["replaying", "catching up", "leaderless", "new group", "starting", "left behind by its group"],
)
def test_a_node_that_may_only_lag_is_skipped_without_failing_the_call(status):
    error = outcome(status)
    assert isinstance(error, ProtocolError) and "has not reached format level 9" in str(error)


@pytest.mark.parametrize("status", [[], {"version": 13}, RUNNING | {"level": "8"}])
def test_a_malformed_status_is_a_protocol_error(status):
    assert isinstance(outcome(status), ProtocolError)
