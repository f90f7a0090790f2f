"""Polling of the cluster, and the view that the page is built from."""

import json
import re
import time
from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.histogram import SECONDS
from madkv.model.node_id import NodeId
from madkv.model.partitions import PartitionMap
from madkv.model.status import Status
from madkv.monitor.service import FILES, PAGE, POLL_SECONDS, Poller
from madkv.monitor.view import EVENTS_SHOWN, GAP_SECONDS, HISTORY_POINTS, STEP_SECONDS, View, merged
from madkv.status.survey import ClusterStatus, page_at

S00, S01 = NodeId(0, 0), NodeId(0, 1)
MAP = PartitionMap(3, "c0ffee", [b""], [0], [[("127.0.0.1", 1), ("127.0.0.1", 2)]])


class ManualPoller(Poller):
    """A poller whose polls complete under the test's control."""

    def __init__(self, clock: Clock) -> None:
        super().__init__("s0.0", SimpleNamespace(reactor=clock, tls_files=None))  # type: ignore[arg-type]
        self.polls: list[Deferred[ClusterStatus]] = []

    def _poll(self) -> Deferred[ClusterStatus]:
        self.polls.append(Deferred())
        return self.polls[-1]


def calls(**counts: int) -> dict[str, list[int]]:
    """Return histograms with these counts per call type, all in the second bucket."""
    return {name: [0, count] + [0] * (len(SECONDS) - 1) for name, count in counts.items()}


def status(role: str = "follower", uptime: float = 100.0, **facts: Any) -> Status:
    return {"role": role, "term": 2, "leader": 0, "commit": 9, "applied": 9, "uptime": uptime, **facts}


def cluster_status(at: float, *statuses: Status | None, ailments: tuple[str, ...] = ()) -> ClusterStatus:
    return ClusterStatus(at, {NodeId(0, number): each for number, each in enumerate(statuses)}, MAP, list(ailments))


class PollerTest(SynchronousTestCase):
    """Polling frequency."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.poller = ManualPoller(self.clock)

    def test_no_polls_without_requests(self) -> None:
        self.clock.advance(100)
        self.assertEqual((self.poller.polls, self.clock.getDelayedCalls()), ([], []))

    def test_the_history_needs_no_viewers(self) -> None:
        """Operators open the page after something has already happened."""
        self.poller.start()
        for number in range(1, 5):
            self.clock.advance(STEP_SECONDS)
            self.assertEqual(len(self.poller.polls), number)
            if number == 2:
                self.poller.polls[-1].errback(RuntimeError("no more threads"))
            else:
                self.poller.polls[-1].callback(
                    cluster_status(number * STEP_SECONDS, status("leader", calls=calls(get=number)))
                )
        self.assertEqual(len(self.flushLoggedErrors(RuntimeError)), 1)
        self.poller.stop()
        self.assertEqual(self.clock.getDelayedCalls(), [])
        history = json.loads(self.successResultOf(self.poller.cluster_json()))["history"]
        self.assertEqual([each["rates"] for each in history], [{"s0": [0.2, 0.0]}] * 2)

    def test_all_viewers_share_one_poll(self) -> None:
        asked = [self.poller.cluster_json() for _ in range(50)]
        self.assertEqual(len(self.poller.polls), 1)
        self.poller.polls[0].callback(cluster_status(0.0, status("leader")))
        (body,) = {self.successResultOf(each) for each in asked}
        self.assertEqual(json.loads(body)["here"], "s0.0")
        self.clock.advance(POLL_SECONDS * 0.9)
        self.assertEqual(self.successResultOf(self.poller.cluster_json()), body)
        self.assertEqual(len(self.poller.polls), 1)

    def test_polls_are_limited_to_about_one_per_second(self) -> None:
        for tenth in range(100):
            for _ in range(5):
                asked = self.poller.cluster_json()
            if not self.poller.polls[-1].called:
                self.poller.polls[-1].callback(cluster_status(tenth / 10, status("leader")))
            self.successResultOf(asked)
            self.clock.advance(0.1)
        self.assertIn(len(self.poller.polls), (10, 11, 12))

    def test_polls_do_not_overlap(self) -> None:
        first = self.poller.cluster_json()
        self.clock.advance(5)
        second = self.poller.cluster_json()
        self.assertEqual(len(self.poller.polls), 1)
        self.poller.polls[0].callback(cluster_status(0.0, status("leader")))
        self.assertEqual(self.successResultOf(first), self.successResultOf(second))

    def test_a_failed_poll_is_reported_and_polling_continues(self) -> None:
        asked = [self.poller.cluster_json(), self.poller.cluster_json()]
        self.poller.polls[0].errback(RuntimeError("no more threads"))
        self.failureResultOf(asked[0], RuntimeError)
        self.poller.polls[1].callback(cluster_status(0.0, status("leader")))
        self.successResultOf(asked[1])
        self.assertEqual(len(self.poller.polls), 2)

    def test_a_poll_that_fails_to_start_does_not_affect_later_ones(self) -> None:
        self.patch(self.poller, "_poll", lambda: 1 // 0)
        self.failureResultOf(self.poller.cluster_json(), ZeroDivisionError)
        self.failureResultOf(self.poller.cluster_json(), ZeroDivisionError)


class ViewTest(SynchronousTestCase):
    """The view derived from consecutive polls."""

    def setUp(self) -> None:
        self.view = View("s0.0")

    def test_the_view_describes_each_group_and_its_nodes(self) -> None:
        told = self.view.update(
            cluster_status(0.0, status("leader", voters=["0/a", "1/b"]), None, ailments=("s0.1 is ill",))
        )
        self.assertEqual((told["cluster"], told["epoch"], told["well"]), ("c0ffee", 3, False))
        self.assertEqual(told["ailments"], ["s0.1 is ill"])
        (group,) = told["groups"]
        self.assertEqual((group["leader"], group["term"], group["owns"]), ("s0.0", 2, "s0 owns all keys"))
        self.assertEqual((group["reads_per_second"], group["writes_ms"]), (None, None))
        here, there = group["nodes"]
        self.assertEqual((here["node"], here["here"], here["answers"], here["lag"]), ("s0.0", True, True, 0))
        self.assertEqual((there["node"], there["here"], there["answers"], there["lag"]), ("s0.1", False, False, None))
        json.dumps(told)

    def test_a_sole_replica_is_recognised_under_both_of_its_names(self) -> None:
        """The managers call the node `s0`, while it calls itself `s0.0`."""
        told = self.view.update(ClusterStatus(0.0, {NodeId(0, None): status("leader")}, MAP, []))
        (node,) = told["groups"][0]["nodes"]
        self.assertEqual((node["node"], node["here"], told["groups"][0]["leader"]), ("s0", True, "s0"))

    def test_rates_and_latencies_since_the_previous_poll(self) -> None:
        self.view.update(
            cluster_status(10.0, status("leader", calls=calls(get=100, put=7)), status(calls=calls(get=5)))
        )
        told = self.view.update(
            cluster_status(
                12.0, status("leader", calls=calls(get=300, scan=0, put=17, delete=0)), status(calls=calls(get=9))
            )
        )
        (group,) = told["groups"]
        self.assertEqual((group["reads_per_second"], group["writes_per_second"]), (102.0, 5.0))
        half, most = group["reads_ms"]
        self.assertTrue(SECONDS[0] * 1000 < half < most <= SECONDS[1] * 1000)
        self.assertEqual(told["history"], [], "its first point comes later")
        told = self.view.update(
            cluster_status(15.0, status("leader", calls=calls(get=350, put=17)), status(calls=calls(get=9)))
        )
        self.assertEqual([point["rates"] for point in told["history"]], [{"s0": [50.8, 2.0]}])

    def test_a_restarted_node_counts_from_the_next_poll(self) -> None:
        self.view.update(cluster_status(0.0, status("leader", calls=calls(get=1000))))
        told = self.view.update(cluster_status(1.0, status("leader", uptime=0.5, calls=calls(get=10))))
        self.assertEqual(told["groups"][0]["reads_per_second"], 0)

    def test_rates_reset_after_a_pause(self) -> None:
        for at in (0.0, STEP_SECONDS):
            told = self.view.update(cluster_status(at, status("leader", calls=calls(get=10))))
        self.assertEqual(told["groups"][0]["reads_per_second"], 0)
        told = self.view.update(
            cluster_status(1.0 + STEP_SECONDS + GAP_SECONDS, status("leader", calls=calls(get=1000)))
        )
        self.assertEqual((len(told["history"]), told["groups"][0]["reads_per_second"]), (1, None))

    def test_the_history_is_bounded(self) -> None:
        for at in range(HISTORY_POINTS + 20):
            told = self.view.update(cluster_status(at * STEP_SECONDS, status("leader", calls=calls(get=at))))
        self.assertEqual(len(told["history"]), HISTORY_POINTS)

    def test_viewers_do_not_shorten_the_history(self) -> None:
        """Each viewer polls once a second, and there may be several."""
        for at in range(60):
            told = self.view.update(cluster_status(at * 0.9, status("leader", calls=calls(get=at))))
        self.assertEqual(len(told["history"]), 11)

    def test_the_first_report_of_an_event_wins(self) -> None:
        lost = {"what": "lost", "peer": 1}
        statuses: dict[NodeId, Status | None] = {
            NodeId(0, 0): status("leader", events=[{"ago": 9.0, "what": "leader", "term": 2, "leader": 0}]),
            NodeId(0, 1): None,
            NodeId(0, 2): status(events=[{"ago": 8.5, "what": "leader", "term": 2, "leader": 0}, {"ago": 3.0, **lost}]),
            NodeId(0, 3): status(events=[{"ago": 4.0, **lost}, {"ago": 1.0, "what": "back", "peer": 1}]),
        }
        before = time.time()
        told = self.view.update(ClusterStatus(0.0, statuses, MAP, []))["events"]
        self.assertEqual([(each["what"], each["node"]) for each in told], [("back", "s0.1"), ("lost", "s0.1"),
                                                                           ("leader", "s0.0")])  # fmt: skip
        self.assertTrue(before - 0.001 <= told[1]["at"] / 1000 + 4.0 <= time.time() + 0.001)
        self.assertEqual(told[2]["term"], 2)

    def test_an_unreachable_node_is_an_event_even_if_no_peer_reports_it(self) -> None:
        self.view.update(cluster_status(0.0, status("leader"), status()))
        self.view.update(cluster_status(1.0, status("leader"), None))
        told = self.view.update(cluster_status(2.0, status("leader"), status()))["events"]
        self.assertEqual([(each["what"], each["node"]) for each in told][::-1], [("lost", "s0.1"), ("back", "s0.1")])

    def test_snapshot_events_are_attributed_to_the_receiving_node(self) -> None:
        events = [{"ago": 2.0, "what": "snapshot begun", "peer": 1}, {"ago": 1.0, "what": "snapshot sent", "peer": 1}]
        installed = [{"ago": 1.5, "what": "snapshot installed", "index": 5}]
        told = self.view.update(cluster_status(0.0, status("leader", events=events), status(events=installed)))[
            "events"
        ]
        self.assertEqual(
            [(each["what"], each["node"], each.get("by")) for each in told],
            [("snapshot sent", "s0.1", "s0.0"), ("snapshot installed", "s0.1", None),
             ("snapshot begun", "s0.1", "s0.0")],
        )  # fmt: skip

    def test_a_later_recurrence_is_a_new_event(self) -> None:
        events = [{"at": at * 1000, "group": "s0", "what": "lost", "node": "s0.1"} for at in (0, 2, 60)]
        self.assertEqual([each["at"] for each in merged(events)], [60_000, 0])
        many = [{"at": at * 60_000, "group": "s0", "what": "lost", "node": "s0.1"} for at in range(500)]
        self.assertEqual(
            [each["at"] for each in merged(many)], [at * 60_000 for at in range(499, 499 - EVENTS_SHOWN, -1)]
        )


def test_the_page_escapes_data_and_loads_no_external_resources() -> None:
    script = (PAGE / "page.js").read_text()
    forbidden = (
        r"innerHTML|outerHTML|insertAdjacent|document\.write|eval\(|new Function|createContextualFragment|https?://"
    )
    assert re.findall(forbidden, script) == []
    markup = (PAGE / "index.html").read_text()
    assert re.findall(r"<script[^>]*>(?!</script>)|<style|style=|\bon[a-z]+=|https?:|javascript:", markup) == []
    sources = re.findall(r'(?:src|href)="([^"]*)"', markup)
    assert not any(each.startswith("/") for each in sources), "the page may be under a path of a proxy"
    elsewhere = {b"/metrics", b"/healthz", b"/readyz", b"/cluster.json"}
    assert {b"/" + each.encode() for each in sources} - set(FILES) == elsewhere
    assert re.findall(r"""fetch\(["'`](.*?)["'`]""", script) == ["cluster.json"]
    assert re.findall(r"url\(|@import", (PAGE / "page.css").read_text()) == []


@pytest.mark.parametrize(
    ("http", "address", "url"),
    [
        ("127.0.0.1:9100", "127.0.0.1:3777", "http://127.0.0.1:9100/"),
        ("127.0.0.1:9100", "10.0.0.1:3777", ""),
        ("[::1]:9100", "[::1]:3777", "http://[::1]:9100/"),
        ("0.0.0.0:9100", "10.0.0.1:3777", "http://10.0.0.1:9100/"),
        ("[::]:9100", "[fd00::1]:3777", "http://[fd00::1]:9100/"),
        ("10.0.0.1:9100", "db.example:3777", "http://10.0.0.1:9100/"),
        (None, "10.0.0.1:3777", ""),
        ("javascript:alert(1)", "10.0.0.1:3777", ""),
        ("10.0.0.1:9100", "", ""),
    ],
)
def test_a_node_gets_a_link_only_if_its_page_has_a_usable_address(http: str | None, address: str, url: str) -> None:
    assert page_at({"http": http}, address) == url


def test_all_page_assets_exist() -> None:
    assert {name for name, _ in FILES.values()} == {path.name for path in PAGE.iterdir()}
