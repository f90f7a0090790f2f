"""`/metrics`: everything that a daemon counts, in Prometheus's text format.

This module counts only the garbage collector's pauses. Everything else is read from plain integers and lists of other
modules when Prometheus asks. docs/monitoring.md describes each metric.
"""

import gc
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from madkv import __version__
from madkv.errors import WIRE_ERRORS
from madkv.histogram import Histogram
from madkv.limits import METRICS_SECONDS
from madkv.monitor.daemon import NodeInternals
from madkv.raft.core import RaftCore
from madkv.replica.interfaces import TICK_SECONDS

CONTENT_TYPE = b"text/plain; version=0.0.4; charset=utf-8"

SNAPSHOTS = {
    "snapshots_begun": "Snapshots that this leader began to send to a peer.",
    "snapshots_sent": "Snapshots that a peer has received.",
    "snapshots_given_up": "Snapshots that were given up.",
    "snapshot_bytes_sent": "Bytes of snapshots sent, with repetitions.",
    "snapshot_bytes_received": "Bytes of snapshots received, with repetitions.",
    "snapshots_installed": "Snapshots that replaced this replica's own state.",
}
ERRORS = [error.__name__ for error in WIRE_ERRORS]
"""The errors with which a call may be answered."""
WAITING = {
    "proposals_waiting": "Proposals whose outcome is not known yet.",
    "proposal_bytes_waiting": "Bytes of the proposals whose outcome is not known yet.",
    "applied_bytes_waiting": "Bytes of applied pairs that are not in the tables on disk yet.",
    "snapshots_under_way": "Snapshots that are being sent.",
}


class Metrics:
    """The metrics of one process."""

    def __init__(self, node: str, inside: Callable[[], NodeInternals], seconds: Callable[[], float]) -> None:
        """Register all collectors. `seconds` is a clock."""
        self._seconds = seconds
        self._text = b""
        self._made = float("-inf")
        self._registry = CollectorRegistry()
        for collector in (ProcessCollector, PlatformCollector, GCCollector):
            collector(registry=self._registry)
        self._pauses = _Pauses()
        for each in (self._pauses, _Daemon(node, inside)):
            self._registry.register(each)

    def start(self) -> None:
        """Start to time the garbage collector."""
        gc.callbacks.append(self._pauses.note)

    def stop(self) -> None:
        """Stop timing it."""
        gc.callbacks.remove(self._pauses.note)

    def text(self) -> bytes:
        """Return the text for Prometheus; the same for all requests within METRICS_SECONDS."""
        now = self._seconds()
        if now - self._made >= METRICS_SECONDS:
            self._text, self._made = generate_latest(self._registry), now
        return self._text


class _Pauses(Collector):
    """The time that the garbage collector took."""

    def __init__(self) -> None:
        self._began = 0.0
        self._seconds = [0.0] * len(gc.get_stats())
        self._longest = 0.0

    def note(self, phase: str, info: Mapping[str, int]) -> None:
        """Time one collection; called by `gc.callbacks`."""
        if phase == "start":
            self._began = time.monotonic()
            return
        took = time.monotonic() - self._began
        self._seconds[info["generation"]] += took
        self._longest = max(self._longest, took)

    def collect(self) -> Iterator[Metric]:
        """Return the seconds by generation."""
        pauses = CounterMetricFamily(
            "madkv_gc_pause_seconds", "Time that the garbage collector took.", labels=["generation"]
        )
        for generation, seconds in enumerate(self._seconds):
            pauses.add_metric([str(generation)], seconds)
        yield pauses
        yield GaugeMetricFamily("madkv_gc_longest_pause_seconds", "The longest of its pauses so far.", self._longest)


class _Daemon(Collector):
    """The counts of all parts of the process."""

    def __init__(self, node: str, inside: Callable[[], NodeInternals]) -> None:
        self._node = node
        self._inside = inside

    def describe(self) -> Iterable[Metric]:
        """Return nothing: the metrics depend on how far the process has started."""
        return ()

    def collect(self) -> Iterator[Metric]:
        """Return the current values."""
        inside = self._inside()
        facts = inside.service.status()
        named = {"node": self._node, "version": __version__}
        named |= {name: str(facts.get(name, "")) for name in ("group", "cluster")}
        yield InfoMetricFamily("madkv", "Which node this is.", named)
        yield from _of_service(inside)
        yield from _of_placement(facts)
        if inside.service.credentials is not None:
            expires, due = inside.service.credentials.expires, inside.service.credentials.due
            yield _gauge("certificate_expires_timestamp_seconds", "When the node's certificate expires.", expires)
            yield _gauge("certificate_due_timestamp_seconds", "When the node begins to warn of that.", due)
        if inside.replica is not None:
            yield from _of_raft(inside.replica.core, inside.replica.leader_changes)
            yield from _of_replica(inside.replica.counted)
        if inside.storage is not None:
            yield from _of_storage(inside.storage)
        if inside.links is not None:
            yield from _of_links(inside.links)


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"madkv_{name}", text, value)


def _counter(name: str, text: str, value: float) -> Metric:
    return CounterMetricFamily(f"madkv_{name}", text, value)


def _histogram(name: str, text: str, found: Histogram) -> Metric:
    family = HistogramMetricFamily(f"madkv_{name}", text)
    family.add_metric([], *_buckets(found))
    return family


def _buckets(found: Histogram) -> tuple[list[tuple[str, float]], float]:
    """Return the number of values up to each bound, and their sum, as the library expects them."""
    counts, total = found.counts.copy(), found.total
    buckets, below = [], 0
    for bound, count in zip((*found.bounds, None), counts, strict=True):
        below += count
        buckets.append(("+Inf" if bound is None else str(float(bound)), float(below)))
    return buckets, total


def _of_service(inside: NodeInternals) -> Iterator[Metric]:
    service = inside.service
    calls = HistogramMetricFamily(
        "madkv_call_seconds", "Time from reading a call to its answer, for calls that succeeded.", labels=["call"]
    )
    for name, times in service.times.items():
        calls.add_metric([name], *_buckets(times))
    yield calls
    errors = CounterMetricFamily("madkv_call_errors", "Calls that were answered with an error.", labels=["error"])
    # Prometheus sees the first error of a kind only if there was a 0 before it.
    for name, count in {**dict.fromkeys(ERRORS, 0), **service.errors}.items():
        errors.add_metric([name], count)
    yield errors
    yield _gauge("connections", "Connections of clients.", len(service.connections))
    yield _gauge("calls_in_flight", "Accepted calls without an answer yet.", service.in_flight.count)
    yield _gauge("call_bytes_in_flight", "Bytes of accepted calls without an answer yet.", service.in_flight.size_bytes)


def _of_placement(facts: Mapping[str, Any]) -> Iterator[Metric]:
    """Return the metrics of the partition map and of disks, as this node knows them."""
    if "epoch" in facts:
        yield _gauge("partition_map_epoch", "Epoch of the partition map that this node uses.", facts["epoch"])
    if "ranges" in facts:
        yield _gauge("ranges_owned", "Ranges of keys that this group owns.", len(facts["ranges"]))
    if "leases" in facts:
        yield _gauge("leases", "Leases of this group.", facts["leases"])
    if "transactions" in facts:
        yield _gauge("transactions_open", "Transactions across partitions that have not ended.", facts["transactions"])
        yield _gauge("transactions_oldest_seconds", "For how long the first is open.", facts["transaction_seconds"])
        yield _gauge("transactions_waited_for", "Calls that wait for their ends.", facts["transaction_waits"])
    if "watches" in facts:
        yield _gauge("watches_waiting", "Watches that wait for a change.", facts["watches"])
        yield _gauge("changes_kept", "Latest changes that are kept for watches.", facts["changes"])
    if "nodes" in facts:
        disks = GaugeMetricFamily("madkv_disks", "Disks of the cluster, as this manager knows them.", labels=["state"])
        states = [slot["state"] for slot in facts["nodes"].values()]
        for state in ("registered", "standby", "catching up", "vacant"):
            disks.add_metric([state], states.count(state))
        yield disks


def _of_raft(core: RaftCore, leader_changes: int) -> Iterator[Metric]:
    yield _gauge("raft_term", "Current term.", core.term)
    yield _gauge("raft_is_leader", "1 while this replica leads its group.", core.led_term is not None)
    yield _gauge("raft_has_leader", "1 while this replica knows a leader.", core.leader is not None)
    yield _gauge("raft_is_voter", "1 while this replica's disk has a vote.", core.is_voter)
    yield _counter("raft_leader_changes", "How often this replica has seen another leader, or none.", leader_changes)
    yield _counter("raft_campaigns", "How often this replica has stood for election.", core.campaigns)
    yield _counter("raft_elections_won", "How often it was elected.", core.elections_won)
    yield _gauge("raft_commit_index", "The last entry known to be committed.", core.commit_index)
    yield _gauge("raft_applied_index", "The last entry that this replica has begun to apply.", core.applied_index)
    yield _gauge(
        "raft_lag_entries", "Entries that the leader has committed and this has not applied.", core.lag_entries
    )
    yield _gauge("log_first_index", "The first entry in the log.", core.log.first_index)
    yield _gauge("log_last_index", "The last entry in the log.", core.log.last_index)
    stalled = core.stalled_ticks * TICK_SECONDS
    yield _gauge("disk_stalled_seconds", "For how long the disk has had work without finishing any.", stalled)
    if core.led_term is None:
        heard = core.elapsed * TICK_SECONDS
        yield _gauge("raft_leader_silent_seconds", "Time since this replica heard from its leader or voted.", heard)
        return
    lag = GaugeMetricFamily("madkv_raft_peer_lag_entries", "Entries that a peer of a leader lacks.", labels=["replica"])
    silent = GaugeMetricFamily(
        "madkv_raft_peer_silent_seconds", "Time since a leader heard from a peer.", labels=["replica"]
    )
    for member, progress in core.progress.items():
        labels = [str(member.replica)]
        lag.add_metric(labels, core.log.last_index - progress.match_index)
        silent.add_metric(labels, (core.ticks - progress.heard_tick) * TICK_SECONDS)
    yield lag
    yield silent


def _of_replica(counted: Mapping[str, int]) -> Iterator[Metric]:
    for name, text in WAITING.items():
        yield _gauge(name, text, counted[name])
    for name, text in SNAPSHOTS.items():
        yield _counter(name, text, counted[name])


def _of_storage(storage: Any) -> Iterator[Metric]:
    yield _histogram("commit_seconds", "Time of a whole commit of the store.", storage.file.commit_times)
    yield _histogram("sync_seconds", "Time in which LMDB writes and syncs pages for a commit.", storage.file.sync_times)
    yield _histogram(
        "commit_entries", "Log entries in one commit, without commits that had none.", storage.batch_entries
    )
    yield _gauge("log_bytes", "Approximate size of the log on disk.", storage.log_bytes)
    yield _gauge(
        "store_bytes", "Size of the data file's used part, with pages that are free again.", storage.file.used_bytes
    )


def _of_links(links: Any) -> Iterator[Metric]:
    connected = GaugeMetricFamily(
        "madkv_peer_connected", "1 while there is a connection to a peer.", labels=["replica"]
    )
    for replica, is_connected in links.connected.items():
        connected.add_metric([str(replica)], is_connected)
    yield connected
    yield _counter(
        "peer_messages_dropped",
        "Messages that were dropped because too many were waiting for their peer.",
        links.dropped,
    )
