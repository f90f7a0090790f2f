"""A real store under a known load of every kind of call: the figures of its metrics and of its status page."""

from collections import Counter
from pathlib import Path

import pytest

from madkv import BlockingClient, InvalidArgument
from madkv.model.addresses import show_address
from madkv.monitor.view import View
from madkv.status.query import ask
from madkv.status.survey import survey_cluster
from madkv.wire import codec
from madkv.wire.writes import CLIENT_KINDS
from tests.monitor.daemons import samples
from tests.processes import StoreProcess, free_address, patient_queries
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


def totals(url: str, name: str, label: str = "group") -> Counter[str]:
    """Return the sum of a metric over the store's partitions, by one label."""
    found = Counter[str]()
    for labels, value in samples(url)[f"madkv_colocated_{name}"].items():
        found[dict(labels)[label]] += int(value)
    return +found


@pytest.mark.gate
def test_the_metrics_and_the_page_count_every_kind_of_call(tmp_path: Path) -> None:
    http, view = free_address(), View("m.0")
    url = f"http://{http}/"
    options = "--partitions", "2", "--splits", "m", "--http", http
    with patient_queries(), StoreProcess(tmp_path, *options) as store, BlockingClient(store.address) as client:
        client.put("z", "")
        view.update(before := survey_cluster(store.address))
        for number in range(7):
            client.put(f"a{number}", "v")
        for _ in range(5):
            client.get("a0")
        client.get_many(["a0"])
        client.swap("a0", "w")
        client.delete("a1")
        client.delete_range("a2", "a3")
        client.add("count", 1)
        with pytest.raises(InvalidArgument):
            client.add("a0", 1)
        client.put("b", "v", seconds=600)
        client.expire("a4", 600)
        client.compare_and_swap("a5", "v", "w")
        assert len(list(client.scan("a", "b"))) == 5
        client.transact(lambda txn: (txn.put("c", "v"), txn.put("y", "v")))
        with client.lock("job", seconds=600):
            pass
        assert before.partition_map is not None
        ask(f"s0@{show_address(before.partition_map.replicas[0][0])}", codec.WATCH, codec.fields(start="a"))
        held = client.lock("kept", seconds=600).__enter__()
        page = view.update(after := survey_cluster(store.address))

        expected = Counter(put=8, get=7, swap=1, delete=1, delete_range=1, add=1, put_for=1, expire=1, scan=1, watch=1)
        expected.update(transact=3, grant=2, revoke=1, prepare=1, commit=1)
        wait_until(lambda: totals(url, "call_seconds_count", "call") >= expected, seconds=20)
        calls = totals(url, "call_seconds_count", "call")
        assert {name: calls[name] for name in expected} == expected
        assert calls.keys() - expected.keys() <= {"open_session", "settle"}
        writes = sum(calls[kind.name] for kind in CLIENT_KINDS.values())
        assert totals(url, "program_calls_total", "kind") == {"read": 9, "write": writes}
        assert totals(url, "call_errors_total", "error") == {"InvalidArgument": 1}
        assert totals(url, "pairs") == {"s0": 8, "s1": 2}
        assert (totals(url, "leases"), totals(url, "expiring_keys")) == ({"s0": 1}, {"s0": 2})
        assert totals(url, "raft_leader_changes_total") == totals(url, "raft_elections_won_total") == {"s0": 1, "s1": 1}
        assert not totals(url, "calls_in_flight") and not totals(url, "transactions_waited_for")

        servers, seconds = page["groups"][1:], after.at - before.at
        for field, count in ("reads_per_second", 9), ("writes_per_second", writes - 1):
            assert sum(each[field] for each in servers) == pytest.approx(count / seconds, abs=0.11)
        assert [each["pairs"] for each in servers] == [8, 2]
        held.__exit__(None, None, None)
