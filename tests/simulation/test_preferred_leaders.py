"""The leaders of a store with `--partitions` spread evenly over its machines, in virtual time."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import combinations, product
from random import Random
from typing import Any

import pytest
from twisted.internet.defer import Deferred

from madkv.limits import PARTITIONS_MAX
from madkv.manager.preferred_leaders import rankings
from madkv.model.addresses import Address
from madkv.node.replica_host import ReplicaHost
from madkv.rpc.client import RPCClientProtocol
from madkv.rpc.endpoint import connect, endpoint_to
from madkv.server.balancer import PINNED_SECONDS, STEADY_SECONDS
from madkv.wire import codec
from tools.sim.machines.hosts import Host
from tools.sim.machines.simulation import MachineSimulation
from tools.sim.reactor import Reactor
from tools.sim.world import LocalClock

SPREAD_SECONDS_MAX = 120.0
ROUND_SECONDS = STEADY_SECONDS + 10
"""Long enough for a transfer, if there is going to be one."""


class Store:
    """Simulated machines without faults or clients."""

    def __init__(self, simulation: MachineSimulation, machines: int, partitions: int) -> None:
        self._simulation, self._partitions = simulation, partitions
        self.world, self.internet, self.hosts = simulation.world, simulation.internet, simulation.hosts
        self._operator = Reactor(self.internet, "10.4.0.1", LocalClock(self.world, lambda: None), lambda: None)
        self.run = simulation._run_for
        for _ in range(machines):
            self.join()

    def join(self) -> None:
        host = Host(self._simulation.site, f"kv{len(self.hosts)}", self._simulation._new_ip(), "")
        joined = tuple(each.address for each in self.hosts if each.process)
        options = {"join": joined} if joined else {"new": True, "partitions": self._partitions}
        assert self._simulation._start_by_hand(host, **options) is None
        self.hosts.append(host)
        self.run(5)

    def restart(self, host: Host) -> None:
        assert self._simulation._start_by_hand(host) is None

    def leaders(self) -> list[Host | None]:
        return [self._leader(f"s{partition}")[0] for partition in range(self._partitions)]

    def _leader(self, group: str) -> tuple[Host | None, ReplicaHost | None]:
        replicas = ((host, each) for host in self.hosts for each in host.replicas)
        return next(((host, each) for host, each in replicas if each.group == group and each.leads), (None, None))

    def terms(self) -> list[int]:
        return [each.replica.core.term for host in self.hosts for each in host.replicas]

    def spread(self, shares: list[int]) -> None:
        """Wait until the machines lead this many partitions each, in any order."""
        deadline = self.world.now + SPREAD_SECONDS_MAX
        self.run(ROUND_SECONDS)  # Elections may have given even shares by chance.
        while None in self.leaders() or sorted(Counter(self.leaders()).values()) != shares:
            assert self.world.now < deadline, list(map(str, self.leaders()))
            self.run(1)

    def stay(self, seconds: float = ROUND_SECONDS) -> None:
        self.run(1)  # A transfer may have just ended.
        terms = self.terms()
        self.run(seconds)
        assert self.terms() == terms

    def call(self, group: str, command: bytes, **fields: Any) -> RPCClientProtocol:
        """Call a group's leader, and return the connection, which stays open."""
        host, _ = self._leader(group)
        assert host is not None
        address: Address = host.ip, host.address[1] + (0 if group == "m" else 1 + int(group[1:]))

        async def call() -> RPCClientProtocol:
            endpoint = endpoint_to(address, self._operator, 5)
            connection = await connect(endpoint, lambda: RPCClientProtocol(self._operator, 5))
            await connection.call(command, codec.fields(to=group, **fields))
            return connection

        results: list[Any] = []
        Deferred.fromCoroutine(call()).addBoth(results.append)
        self._simulation._until(lambda: "" if results else "no response")
        assert isinstance(results[0], RPCClientProtocol), results[0]
        return results[0]


Create = Callable[[int, int], Store]


@pytest.fixture
def create() -> Iterator[Create]:
    simulation = MachineSimulation(1)
    simulation.world.clock_error = 0  # These tests measure durations.
    with simulation.site.opened():
        yield lambda machines, partitions: Store(simulation, machines, partitions)


@pytest.mark.parametrize("voters", [(0, 1, 2), (0, 2, 3, 4, 7)])
def test_the_ranking_is_even_with_any_minority_down(voters: tuple[int, ...]) -> None:
    for partitions in (*range(2, 14), PARTITIONS_MAX):
        ranked = rankings((voters,) * partitions)
        assert all(sorted(each) == list(voters) for each in ranked)
        for down in (each for count in range(len(voters) // 2 + 1) for each in combinations(voters, count)):
            leaders = Counter(next(number for number in each if number not in down) for each in ranked)
            shares = [leaders[number] for number in voters if number not in down]
            assert max(shares) - min(shares) <= max(1, len(down)), (partitions, down, shares)


def test_no_choice_of_leaders_is_more_even_than_the_first_choices() -> None:
    def shares(leaders: Iterable[int]) -> list[int]:
        return sorted(Counter(leaders).values(), reverse=True)

    random = Random(1)
    for _ in range(300):
        machines = range(random.randint(3, 9))
        voters = tuple(
            tuple(sorted(random.sample(machines, random.randint(1, 3)))) for _ in range(random.randint(2, 9))
        )
        ranked = rankings(voters)
        assert tuple(tuple(sorted(each)) for each in ranked) == voters
        assert shares(each[0] for each in ranked) == min(map(shares, product(*voters))), voters


@pytest.mark.slow
def test_leaders_spread_within_two_minutes_of_a_rolling_restart_and_stay(create: Create) -> None:
    store = create(3, 3)
    for host in store.hosts:
        store.restart(host)
        store.run(2)
    assert store.hosts[2] not in store.leaders()
    store.spread([1, 1, 1])
    store.stay()


@pytest.mark.gate
def test_a_replica_in_a_crash_loop_does_not_take_over(create: Create) -> None:
    store = create(3, 2)
    for _ in range(4):
        store.restart(store.hosts[1])  # This is over between two of the leader's checks.
        store.stay(STEADY_SECONDS / 3)
    assert store.hosts[1] not in store.leaders()


@pytest.mark.gate
def test_a_transfer_waits_for_a_backup(create: Create) -> None:
    store = create(3, 2)
    store.run(STEADY_SECONDS - 15)
    backup = store.call("s1", codec.BACKUP, waits="True")
    store.stay(25)
    backup.abort()
    store.run(5)
    assert store.leaders() == store.hosts[:2]


@pytest.mark.gate
def test_a_replica_that_clients_cannot_reach_does_not_take_over(create: Create) -> None:
    """It would step down again. Its peers' connections are open already."""
    store = create(3, 2)
    del store.internet.listening[store.hosts[1].ip, store.hosts[1].address[1] + 2]
    store.stay()


@pytest.mark.gate
def test_the_second_choice_leads_if_the_first_has_a_full_disk(create: Create) -> None:
    store = create(3, 2)
    store.hosts[1].stores["s1.1"].free_bytes = 1
    store.restart(store.hosts[1])
    store.run(ROUND_SECONDS)
    assert store.leaders() == store.hosts[::2]


@pytest.mark.slow
def test_the_operators_choice_stays_for_ten_minutes(create: Create) -> None:
    store = create(3, 2)
    for _ in range(2):  # as `madkv transfer-leader` does
        store.call("s1", codec.TRANSFER_LEADER, replica=2)
    store.stay(PINNED_SECONDS - 5)
    store.run(10)
    assert store.leaders() == store.hosts[:2]


@pytest.mark.slow
def test_leaders_do_not_circle_between_replicas_that_disagree_about_who_is_up(create: Create) -> None:
    store = create(3, 3)
    store.internet.cut.add(frozenset(host.ip for host in store.hosts[::2]))
    store.run(2 * ROUND_SECONDS)
    store.stay(2 * ROUND_SECONDS)


@pytest.mark.slow
def test_leaders_follow_failures_joins_and_removals(create: Create) -> None:
    store = create(4, 4)  # The fourth is a standby.
    store.spread([1, 1, 2])
    assert store.hosts[3] not in store.leaders()
    disk = store.hosts[0].replicas[0].member.disk
    store.hosts[0].kill()
    store.spread([2, 2])
    store.call("m", codec.REMOVE, disk=disk)
    store.spread([1, 1, 2])
    store.join()
    store.join()
    store.spread([1, 1, 1, 1])
    store.stay()
