"""Races two calls in an otherwise idle cluster, again and again, with uneven delays.

A busy cluster hides some faults: a read of several partitions starts over whenever any of its keys has changed, so it
rarely accepts the one wrong result. Here nothing else changes. The calls and their checks are those of `coordination`.
Afterwards, all kinds of read race a two-phase commit (`probes`).
"""

from itertools import combinations
from typing import Any

from tools.sim.cluster_clients import ClientHost
from tools.sim.cluster_simulation import HEALED_SECONDS_MAX, ClusterSimulation
from tools.sim.coordination import CoordinationSimulation, Ledger, Worker
from tools.sim.impatience import EVENT
from tools.sim.probes import MUST_HAPPEN_IN_COMMITS, Generations, Probe

RACES = 100
PROBES = 30
PROBE_SECONDS_MAX = 10.0
RECOVERY_LAG_SECONDS = 0.3
"""Between the servers, during the probes. If a commit's last message is lost, its locks then outlast a read's wait."""
LAG_SECONDS = 0.02
LAG_CHANCES = 0.1, 0.6
"""Of other links, and of those of the first caller. The second can then overtake it."""
EVENTS_MAX = 14
"""The second call begins after at most this many events in the first one's process: enough for a backup to open."""
LOSS_CHANCE = 0.5
MUST_HAPPEN = "races: one-way message lost", "races: run", *MUST_HAPPEN_IN_COMMITS


class RaceSimulation(ClusterSimulation):
    """One simulated run."""

    clock_error = CoordinationSimulation.clock_error

    def _shape(self) -> tuple[int, int, int]:
        return self.world.rng.choice((2, 3)), 1, 1

    def _run(self) -> None:
        for node in self._nodes():
            node.start()
        self._until(lambda: all(each.owned for each in self.partitions), HEALED_SECONDS_MAX, lambda: "no key ranges")
        first, second = self.clients[:2]
        workers = (
            Worker(first, 0, Ledger(self.world), {"audit": 1}),
            Worker(second, 1, Ledger(self.world), {"transfer": 1}),
        )
        for host in first, second:
            host.impatience.chance, host.backup_weight = 0.0, 20
            self._lose_one_way_messages(host)
        self.loops = list(workers)
        for _ in range(RACES):
            self._race(first, *workers)
        self._probe_commits(first, second)

    def _probe_commits(self, reader: ClientHost, writer: ClientHost) -> None:
        servers: dict[bytes, str] = {}
        for group in self.partitions:
            # A scan takes a request for each range that it spans, and the first ones are adjacent.
            first_range = group.owned[max(group.owned)][0]
            servers[first_range.start + b"!"] = group.nodes[0].host
        self.internet.lags = dict.fromkeys(map(frozenset, combinations(servers.values(), 2)), RECOVERY_LAG_SECONDS)
        probe = Probe(reader, Generations(writer, servers))

        async def repeat() -> None:
            for _ in range(PROBES):
                await probe.meet_commit(servers)

        ended: list[None] = []
        probe.start(repeat()).addCallback(ended.append)
        self._until(lambda: bool(ended), PROBES * PROBE_SECONDS_MAX, lambda: "a call of a probe never ends")

    def _lose_one_way_messages(self, host: ClientHost) -> None:
        """Drop some of the requests that need no response, as the client does while it has no connection."""
        calls: Any = host.client._calls
        send = calls.send_oneway

        def lossy(*request: Any) -> None:
            if self.world.rng.random() < LOSS_CHANCE:
                self.world.counts["races: one-way message lost"] += 1
            else:
                send(*request)

        calls.send_oneway = lossy

    def _race(self, host: ClientHost, first: Worker, second: Worker) -> None:
        rng, events = self.world.rng, host.impatience.counts
        slow = [pair for pair in combinations(self.hosts, 2) if rng.random() < LAG_CHANCES[host.host in pair]]
        self.internet.lags = dict.fromkeys(map(frozenset, slow), LAG_SECONDS)
        self.world.counts["races: run"] += 1
        due = events[EVENT] + rng.randrange(EVENTS_MAX)
        first.call_once()
        self._until(lambda: events[EVENT] >= due or first.is_done, HEALED_SECONDS_MAX, self._describe_stall)
        second.call_once()
        self._until(lambda: first.is_done and second.is_done, HEALED_SECONDS_MAX, self._describe_stall)
