"""Schedules the faults of a cluster, including those that involve clients or several groups."""

from collections.abc import Callable
from itertools import combinations

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tools.linearizability.history import Operation
from tools.sim.cluster_clients import ClientHost
from tools.sim.faults.mix import Mix
from tools.sim.faults.nodes import GroupFaults
from tools.sim.operator import Operator

DISRUPTED_BOOTSTRAP_CHANCE = 0.25
CRASH_BEFORE_OWNERSHIP_CHANCE = 0.2
CLIENT_CUT_CHANCE = 0.2
STRIKE_SECONDS_MAX = 0.012
"""Maximum delay between the start of a call and a fault injected into the leader that serves it."""
QUIET_SECONDS = 8.0
"""Time allowed for a healed group to return to normal latency, including elections and client backoff."""
PROBE_SECONDS_MAX = 7.0


class Nemesis:
    """Injects random faults into a cluster, from `start` until `heal`."""

    def __init__(
        self,
        faults: list[GroupFaults],
        clients: list[ClientHost],
        hosts: list[str],
        operator: Operator,
        history: list[Operation],
        note_failure: Callable[[Failure], None],
    ) -> None:
        """`faults` has an item for each group, the managers first. `hosts` lists all hosts, and may grow.

        While a group is down, the clients probe the others. These calls are appended to `history`, and their failures
        are passed to `note_failure`.
        """
        self.faults = faults
        self.managers = faults[0].group
        self.partitions = [each.group for each in faults[1:]]
        self.world = self.managers.world
        self.internet = self.managers.internet
        self.clients = clients
        self.hosts = hosts
        self.history = history
        self._operator = operator
        self._note_failure = note_failure
        self.is_healed = False
        self.is_quiet = False
        """Whether a group is kept down, and no other fault is injected."""
        self._count = 0
        self._mix = Mix(self.world.rng)
        self._probes = 0
        self._waits_for_call = False

    @property
    def is_calm(self) -> bool:
        """Whether fault injection is suspended."""
        return self.is_healed or self.is_quiet

    @property
    def count(self) -> int:
        """Number of faults injected so far."""
        return self._count + sum(faults.count for faults in self.faults)

    def start(self) -> None:
        """Schedule the first faults."""
        world = self.world
        world.later(world.rng.choice((0.5, 3.0, 6.0)), self._next_fault)
        if world.rng.random() < DISRUPTED_BOOTSTRAP_CHANCE:
            faults = world.rng.choice((self.faults[0], self.faults[0], self.faults[-1]))
            world.later(world.rng.uniform(0.3, 3), faults.wipe_a_disk)
            self._disrupt_bootstrap(world.rng.uniform(2, 6))
        if world.rng.random() < CRASH_BEFORE_OWNERSHIP_CHANCE:
            self._crash_before_ownership(world.rng.choice(self.faults[1:]))

    def heal(self) -> None:
        """Stop injecting faults, and heal those of all groups."""
        self.is_healed = True
        for faults in self.faults:
            faults.heal()

    def _next_fault(self) -> None:
        if self.is_healed:
            return
        rng = self.world.rng
        if not self.is_quiet:
            faults = {self._strike_in_a_call: 10, self._kill_a_client: 1, self._cut_hosts: 2, self._take_group_down: 1}
            faults |= {self._slow_links: 3}
            self._mix.choose(faults, {self._strike_a_group: 20})()  # The groups' own mixes include the repairs.
        self.world.later(rng.choice((0.05, 0.2, 0.6, 1.5)), self._next_fault)

    def _disrupt_bootstrap(self, deadline: float) -> None:
        """Partition random pairs of hosts while a group bootstraps.

        Its nodes then discover each other gradually, and may learn of a disk that has since been lost.
        """
        rng, group = self.world.rng, self.managers if self.world.rng.random() < 0.8 else self.partitions[0]
        self.internet.cut.clear()
        if self.world.now < deadline:
            pairs = combinations([node.host for node in group.nodes], 2)
            self.internet.cut |= {frozenset(pair) for pair in pairs if rng.random() < 0.5}
            self.world.later(rng.uniform(0.05, 0.5), self._disrupt_bootstrap, deadline)

    def _crash_before_ownership(self, faults: GroupFaults) -> None:
        """Restart a group that knows its members but not yet its key ranges, while the managers are down."""
        group = faults.group
        if self.is_healed or group.owned:
            return
        has_map = any(client.has_map for client in self.clients)
        if self.is_quiet or not has_map or any(node.replica is None for node in group.nodes):
            self.world.later(0.01, self._crash_before_ownership, faults)
            return
        self.record_fault("struck before it owns", group.name)
        self.faults[0].crash_all()
        faults.crash_all()
        faults.heal()

    def record_fault(self, kind: str, text: str) -> None:
        """Count a fault, and note it in the trace."""
        self._count += 1
        self.world.note(kind, lambda: text)

    def _strike_a_group(self) -> None:
        self.world.rng.choice(self.faults).strike()

    def _strike_in_a_call(self) -> None:
        """Inject a fault into the leader that serves the next call, or cut its client off."""
        self._waits_for_call = True

    def calling(self, client: ClientHost, key: bytes) -> None:
        """Schedule a fault during the call that a client is about to make, if one is due."""
        if self._waits_for_call and not self.is_calm and client.has_map:
            self._waits_for_call = False
            delay = self.world.rng.uniform(0, STRIKE_SECONDS_MAX)
            if self.world.rng.random() < CLIENT_CUT_CHANCE:
                self.world.later(delay, self._cut_client_off, client)
            else:
                self.world.later(delay, self.strike_leader, client.partition_of(key))

    def _cut_client_off(self, client: ClientHost) -> None:
        if not self.is_calm:
            self.record_fault("client cut off in a call", client.host)
            self.internet.cut |= {frozenset((client.host, other)) for other in self.hosts}

    def strike_leader(self, partition: int) -> None:
        """Inject a fault into a partition's leader, unless fault injection is suspended."""
        if not self.is_calm:
            self.faults[1 + partition].strike_leader()

    def _kill_a_client(self) -> None:
        client = self.world.rng.choice(self.clients)
        self.record_fault("client killed", client.host)
        client.kill()

    def _cut_hosts(self) -> None:
        """Partition a third of all pairs of hosts."""
        pairs = list(combinations(self.hosts, 2))
        cut = self.world.rng.sample(pairs, len(pairs) // 3)
        self.record_fault("hosts cut", f"{len(cut)} pairs")
        self.internet.cut |= {frozenset(pair) for pair in cut}

    def _slow_links(self) -> None:
        self.internet.slow_down(self.hosts)
        self.record_fault("slow links", f"{len(self.internet.lags)} pairs")

    def _take_group_down(self) -> None:
        """Crash one partition, all managers, or both, and heal everything else.

        `_probe` later checks that calls to the other partitions succeed.
        """
        if not self._operator.is_idle:
            return
        dead = [self.world.rng.choice(self.faults)]
        if dead[0].group is not self.managers and self.world.rng.random() < 0.5:
            dead.append(self.faults[0])
        if any(each.group not in [faults.group for faults in dead] for each in self.faults[1:]):
            self.record_fault("dead for a while", ", ".join(faults.group.name for faults in dead))
            self.is_quiet = True
            for faults in self.faults:
                if faults in dead:
                    faults.crash_all()
                else:
                    faults.heal()
            if self.faults[0] in dead and self.world.rng.random() < 0.5:
                # Existing members can restart without the managers.
                for faults in self.faults[1:]:
                    if faults not in dead:
                        self.world.note("restarted without managers", lambda name=faults.group.name: name)  # type: ignore[misc]
                        faults.crash_all()
                        faults.heal()
            self.world.later(QUIET_SECONDS, self._probe, [each for each in self.faults[1:] if each not in dead])

    def _probe(self, alive: list[GroupFaults]) -> None:
        """Check that calls to live partitions are not delayed by dead ones."""
        missing: dict[str, object] = {}  # the unanswered probes, each with the client that has sent it

        def ask(client: ClientHost, key: bytes) -> None:
            self._probes += 1
            name, called_ns = f"{client.host} {key!r}", self.world.now_ns
            number = 1000 + self._probes
            missing[name] = client.client

            def answered(value: bytes | None) -> None:
                missing.pop(name, None)
                self.history.append(Operation(number, "GET", key, None, called_ns, self.world.now_ns, value))

            asked: Deferred[None] = client.client.get(key).addCallback(answered)
            asked.addErrback(self._note_failure)

        # Skip groups that own no keys because they never bootstrapped, and groups that are replacing a disk.
        healthy = {each.group.partition for each in alive if each.wiped is None and each.group.owned}
        for client in [each for each in self.clients if each.timeout is None]:
            for key in client.keys:
                # Only the managers can give a client a server's new address.
                if client.has_map and client.partition_of(key) in healthy and client.knows(self.partitions):
                    ask(client, key)
        self.world.counts["probes"] += len(missing)
        self.world.later(PROBE_SECONDS_MAX, self._end_quiet, missing)

    def _end_quiet(self, missing: dict[str, object]) -> None:
        living = [host.client for host in self.clients]  # A workload may kill its own client, even in a quiet phase.
        blocked = sorted(name for name, sender in missing.items() if sender in living)
        assert not blocked, f"calls to live partitions are blocked by a dead one: {blocked}"
        self.is_quiet = False
