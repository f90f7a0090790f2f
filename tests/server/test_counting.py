"""The daemons' own metrics: request latencies, commits, elections, snapshots and lost peers."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.task import Clock

from madkv.histogram import ENTRIES, SECONDS, Histogram, quantile
from madkv.raft.bounds import Bounds
from madkv.raft.configuration import Configuration, Member
from madkv.raft.core import Role
from madkv.raft.messages import Entry, EntryKind
from madkv.replica.events import EVENTS_KEPT, Events
from madkv.server.context import CALLS
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import Directory
from madkv.storage.durable import DurableStorage
from madkv.wire import codec
from madkv.wire.boxes import field
from tests.replica.stepped import ELECTION_TICKS_MAX, Group, ReplicaTestCase, put
from tests.server.counterparts import KEY, VALUE, LaterReplica, RefusingReplica
from tools.fixtures.connections import Client
from tools.fixtures.servers import server_factory


@pytest.mark.gate
@given(st.lists(st.floats(0, 10)))
def test_a_histogram_counts_the_values_up_to_each_bound(values: list[float]) -> None:
    found = Histogram()
    for value in values:
        found.add(value)
    for at, bound in enumerate(SECONDS):
        assert sum(found.counts[: at + 1]) == sum(value <= bound for value in values)
    assert sum(found.counts) == len(values)
    assert found.total == pytest.approx(sum(values))


def test_quantiles_lie_between_the_bounds() -> None:
    bounds = (1.0, 2.0, 4.0)
    assert quantile(bounds, [0, 0, 0, 0], 0.5) is None
    assert quantile(bounds, [], 0.5) is None
    assert quantile(bounds, [0, 10, 0, 0], 0.5) == 1.5
    assert quantile(bounds, [10, 0, 0, 0], 0.99) == pytest.approx(0.99)
    assert quantile(bounds, [50, 0, 49, 1], 0.99) == pytest.approx(4.0)
    assert quantile(bounds, [0, 0, 0, 5], 0.5) == 4.0, "values beyond the last bound are clamped to it"


def test_requests_are_counted_by_kind_and_latency() -> None:
    clock, replica = Clock(), LaterReplica()
    factory = server_factory(clock, replica, b"s0", b"boot")
    factory.startFactory()
    client = Client(factory)
    for command, fields, seconds in (
        (b"Put", KEY + VALUE, 0.0002),
        (codec.GET, KEY, 0.03),
        (codec.SCAN, field(b"start", b"") + field(b"end", b"z"), 0.0),
        (codec.GET, KEY, 20.0),
    ):
        client.send(command, fields)
        clock.advance(seconds)
        replica.go_on()
    assert set(factory.times) == set(CALLS)
    found = {name: times.counts for name, times in factory.times.items() if any(times.counts)}
    assert {name: sum(counts) for name, counts in found.items()} == {"put": 1, "get": 2, "scan": 1}
    assert found["put"][SECONDS.index(0.00025)] == 1
    assert found["get"][SECONDS.index(0.05)] == found["get"][-1] == 1
    assert factory.times["get"].total == pytest.approx(20.03)
    reported = factory.counted()
    assert (reported["connections"], reported["in_flight"], reported["uptime"]) == (
        1,
        0,
        pytest.approx(20.03, abs=0.001),
    )
    assert reported["calls"] == {name: times.counts for name, times in factory.times.items()}
    client.send(codec.GET, KEY)
    replica.go_on()
    assert sum(reported["calls"]["get"]) == 2, "a report is a copy"


def test_rejected_requests_are_counted_only_as_errors() -> None:
    factory = server_factory(Clock(), RefusingReplica(), b"s0", b"boot")
    client = Client(factory)
    for command, fields in ((b"Put", KEY + VALUE), (codec.GET, KEY), (b"Put", KEY)):
        assert b"_error" in client.call(command, fields)
    assert dict(factory.errors) == {"Busy": 2, "InvalidArgument": 1}
    assert not any(any(times.counts) for times in factory.times.values())


def test_a_parked_read_is_counted_when_it_is_answered() -> None:
    clock, replica = Clock(), LaterReplica()
    factory = server_factory(clock, replica, b"s0", b"boot")
    client = Client(factory)
    client.send(codec.GET, KEY)
    client.protocol.pauseProducing()
    replica.go_on()
    assert sum(factory.times["get"].counts) == 0
    clock.advance(0.7)
    client.protocol.resumeProducing()
    replica.go_on()
    assert factory.times["get"].counts[SECONDS.index(1.0)] == 1


def test_commits_are_counted_with_sync_time_and_batch_size(tmp_path: Path) -> None:
    member = Member(0, bytes(16))
    directory = Directory(tmp_path / "backer", "c0ffee0123456789", "s0.0", member.disk)
    store: Any = DurableStorage(directory, Configuration(frozenset({member})))
    before = sum(store.file.commit_times.counts)
    for first, count in ((1, 1), (2, 3), (5, 0)):
        entries = tuple(Entry(first + at, 1, EntryKind.NOOP, b"x" * 1000) for at in range(count))
        batch = Batch(None, entries)
        store.write(batch)
        store.written(batch)
    assert sum(store.file.commit_times.counts) == sum(store.file.sync_times.counts) == before + 3
    assert 0 < store.file.sync_times.total <= store.file.commit_times.total
    assert [count for count in store.batch_entries.counts if count] == [1, 1]
    assert store.batch_entries.counts[ENTRIES.index(1)] == store.batch_entries.counts[ENTRIES.index(4)] == 1
    assert 4000 < store.log_bytes < 6000
    store.close()


def test_only_recent_events_are_kept_with_their_age() -> None:
    clock = Clock()
    events = Events(clock)
    for number in range(EVENTS_KEPT + 5):
        events.add("lost", peer=number)
        clock.advance(1.5)
    reported = events.recent()
    assert [each["peer"] for each in reported] == list(range(5, EVENTS_KEPT + 5))
    assert reported[-1] == {"ago": 1.5, "what": "lost", "peer": EVENTS_KEPT + 4}


class GroupCountingTest(ReplicaTestCase):
    """Elections and snapshots of a group."""

    def left_behind(self, group: Group) -> None:
        """Isolate the third member until the log entries that it needs are compacted."""
        leader = group.elect(0)
        group.settle()
        group.isolated = {2}
        for number in range(40):
            leader.propose(put(b"k%02d" % number, b"x" * 100))
            group.tick()

    def test_elections_are_counted(self) -> None:
        group = self.make(3)
        leader = group.elect(0)
        group.tick(2)
        core = leader.replica.core
        self.assertEqual((core.campaigns, core.elections_won, core.role), (1, 1, Role.LEADER))
        for machine in group.machines:
            (event,) = machine.replica.events.recent()
            self.assertEqual((event["what"], event["term"], event["leader"]), ("leader", core.term, 0))
            self.assertEqual(machine.replica.leader_changes, 1)
        other = group.machines[1].replica.core
        self.assertEqual((other.campaigns, other.elections_won), (0, 0))

    def test_a_handover_is_one_leader_change(self) -> None:
        group = self.make(3)
        leader = group.elect(0)
        group.tick(2)
        leader.replica.transfer_leadership(group.machines[1].replica.core.member)
        group.until(lambda: group.machines[1].replica.leads)
        group.tick(2)
        self.assertEqual([machine.replica.leader_changes for machine in group.machines], [2, 2, 2])

    def test_a_follower_knows_its_lag(self) -> None:
        """This holds while it catches up in batches, when its own commit index does not reveal the lag."""
        group = self.make(3, bounds=Bounds(append_entries=2))
        leader, behind = group.elect(0), group.machines[2].replica.core
        group.settle()
        group.isolated = {2}
        for number in range(40):
            leader.propose(put(b"k%02d" % number, b"v"))
            group.tick()
        group.isolated = set()
        lags = []
        step = behind.step
        self.patch(behind, "step", lambda message: (step(message), lags.append(behind.lag_entries))[0])
        group.tick(ELECTION_TICKS_MAX)
        self.assertGreater(max(lags), 30)
        self.assertEqual(lags[-1], 0)

    def test_snapshots_are_counted(self) -> None:
        group = self.make(3, flush_writes=4, log_entries_kept=0, restart_ticks=0)
        self.left_behind(group)
        group.isolated = set()
        group.tick(ELECTION_TICKS_MAX)
        leader, behind = group.machines[0].replica, group.machines[2].replica
        sent, received = leader.counted, behind.counted
        self.assertEqual((sent["snapshots_begun"], sent["snapshots_sent"], sent["snapshots_given_up"]), (1, 1, 0))
        self.assertEqual((sent["snapshots_under_way"], received["snapshots_installed"]), (0, 1))
        self.assertGreater(received["snapshot_bytes_received"], 3000)
        self.assertGreaterEqual(sent["snapshot_bytes_sent"], received["snapshot_bytes_received"])
        reported = [(each["what"], each["peer"]) for each in leader.events.recent() if "snapshot" in each["what"]]
        self.assertEqual(reported, [("snapshot begun", 2), ("snapshot sent", 2)])
        self.assertEqual(behind.events.recent()[-1]["what"], "snapshot installed")

    def test_an_aborted_snapshot_is_counted(self) -> None:
        group = self.make(3, flush_writes=4, log_entries_kept=0, restart_ticks=0)
        self.left_behind(group)
        behind = group.machines[2]
        behind.disk.is_fast = False
        group.isolated = set()
        leader = group.machines[0].replica
        group.until(lambda: leader.counted["snapshots_under_way"] > 0)
        group.isolated = {2}
        group.until(lambda: leader.counted["snapshots_under_way"] == 0)
        self.assertEqual((leader.counted["snapshots_sent"], leader.counted["snapshots_given_up"]), (0, 1))
        self.assertEqual(leader.events.recent()[-1]["what"], "snapshot given up")
