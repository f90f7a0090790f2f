"""Rebuilds of damaged replicas on simulated machines, one case at a time. The simulation's invariants apply."""

from collections.abc import Iterator
from typing import Any

import attrs
import pytest
from twisted.internet.defer import Deferred

from madkv.errors import Rejected
from madkv.limits import MIB
from madkv.manager.manager import SLOW, Manager
from madkv.raft.succession import Reason
from madkv.replica.proposals import result_of
from madkv.server.balancer import STEADY_SECONDS
from madkv.state.operations import Rebuild
from madkv.storage.directory.directory import DATA_FILE, new_disk_id
from tests.simulation.scenes import PAIRS, Store
from tools.sim.machines.damage import NOTICED, WATCH_SECONDS, SpreadDamageSimulation
from tools.sim.machines.damage_checks import Case
from tools.sim.machines.hosts import Host
from tools.sim.machines.simulation import TUNINGS
from tools.sim.machines.storage import Flaw
from tools.sim.reactor import ProcessExited

pytestmark = pytest.mark.slow

REBUILD_SYNCS_MAX = 18
"""More than the number of syncs from a finding to the end of its rebuild."""


class DamagedStore(Store, SpreadDamageSimulation):
    """The first machine leads all groups, until a scene changes that."""

    def _exited(self, host: Host, why: BaseException) -> None:
        if isinstance(why, ProcessExited):
            self.world.later(0.1, self._start, host)
        else:
            super()._exited(host, why)

    def replica(self, group: str, number: int) -> Any:
        return next((each for each in self.hosts[number].replicas if each.group == group), None)

    def damage(self, group: str, number: int, flaw: Flaw = Flaw.SCRUBBED) -> Case:
        return self._damage(self.hosts[number], self.replica(group, number), flaw)

    def heal(self, *cases: Case) -> None:
        """Wait until these replicas are rebuilt."""
        self._until(self._why_unsettled)
        assert all(case.is_discarded for case in cases)
        assert self.pairs() == PAIRS

    def obstacle(self, case: Case) -> str:
        """Return why a replica is still not retired after a while."""
        self.pause(WATCH_SECONDS)
        assert case.member.disk in {slot.disk for slot in self._state.slots.values()}
        assert case.member in self.leader(case.group).replica.core.configuration.members
        return str(self._facts(case)["rebuild_waits"])


@pytest.fixture(name="store")
def simulated_store(monkeypatch: pytest.MonkeyPatch) -> Iterator[DamagedStore]:
    store = DamagedStore()
    store.site.is_scrubbed = False
    monkeypatch.setattr("madkv.machine.data_directory.free_bytes", lambda root: 1000 * MIB)
    with store.site.opened(), store._patched():
        yield store


@pytest.mark.gate
@pytest.mark.parametrize("group", ["s0", "m"])
def test_a_leader_a_follower_and_a_standby_are_rebuilt_after_each_kind_of_damage(
    store: DamagedStore, group: str
) -> None:
    store.begin(4)
    for number, flaw in zip((0, 1, 3, 2, 3), NOTICED, strict=True):
        store._pass_a_day()
        store.heal(store.damage(group, number, flaw))


@pytest.mark.gate
def test_a_pass_of_the_scrub_begins_with_a_flush(store: DamagedStore) -> None:
    """It reads only the tables."""
    store.site.is_scrubbed, store.site.tuning = True, TUNINGS[0]
    store.begin(1)
    store.until(lambda: store.replica("s0", 0).storage.stored_pairs[0] == len(PAIRS))


@pytest.mark.gate
def test_two_of_five_voters_are_rebuilt_one_after_the_other(store: DamagedStore) -> None:
    store.begin(4)
    store.join(join=(store.hosts[0].address,))
    store.until(lambda: len(store.leader("s0").replica.core.configuration.voters) == 5)
    store.pause(3)
    store.heal(store.damage("s0", 1), store.damage("s0", 2))


@pytest.mark.gate
def test_two_of_three_voters_are_not_rebuilt(store: DamagedStore) -> None:
    store.begin(3)
    case, _ = store.damage("m", 1), store.damage("m", 2)
    assert "its group needs it" in store.obstacle(case)


@pytest.mark.gate
def test_a_sole_copy_is_not_rebuilt(store: DamagedStore) -> None:
    store.begin(1)
    assert "the only voter" in store.obstacle(store.damage("s0", 0))


@pytest.mark.gate
def test_a_replica_is_not_rebuilt_from_a_leader_with_a_wrong_value(store: DamagedStore) -> None:
    store.begin(3)
    store.damage("s0", 0, Flaw.WRONG)
    assert "no majority agrees" in store.obstacle(store.damage("s0", 1))


@pytest.mark.gate
def test_the_scrub_finds_a_wrong_value_whose_file_is_then_kept(store: DamagedStore) -> None:
    store.site.is_scrubbed = True
    store.begin(3)
    store.heal(case := store.damage("s0", 0, Flaw.WRONG))
    assert (case.path / store._facts(case)["kept"] / DATA_FILE).exists()


@pytest.mark.gate
def test_a_late_request_does_not_retire_the_next_disk_of_its_slot(store: DamagedStore) -> None:
    store.begin(3)
    store.heal(case := store.damage("s0", 1))
    with pytest.raises(Rejected, match="no longer part of the store"):
        store.result(result_of(store.leader("m").replica.propose, Rebuild(0, 1, case.member.disk, new_disk_id())))


@pytest.mark.gate
def test_a_machine_with_a_second_damage_within_a_day_runs_on_as_a_bad_disk(store: DamagedStore) -> None:
    store.begin(3)
    store.heal(store.damage("s0", 1))
    case = store.damage("m", 1, Flaw.CRASHED)
    store.until(lambda: store._facts(case).get("rebuild") == "bad disk")
    assert store.replica("s0", 1) is not None


@pytest.mark.gate
def test_a_damaged_leader_does_not_hand_over_to_a_damaged_follower(store: DamagedStore) -> None:
    store.begin(3)
    for number in 1, 2:
        store.damage("s0", number)
    store.pause(1)
    store.damage("s0", 0)
    store.pause(2)
    assert store.replica("s0", 0).leads
    assert not store.replica("s0", 0).replica.hand_over(Reason.SHUTDOWN)  # Even an attempt would pause the writes.


def test_balancing_waits_for_a_snapshot(store: DamagedStore) -> None:
    store.site.tuning = attrs.evolve(TUNINGS[1], chunk_bytes=1)
    store.begin(4, partitions=2, splits=(b"m",))
    store.result(store.client.put_many({b"~%d" % number: b"" for number in range(1000)}))
    for _ in range(10):  # The log is then compacted.
        store.result(store.client.put_many(PAIRS))
    store.internet.distance[store.hosts[3].ip] = 0.3
    store.damage("s1", 3)
    leader = store.replica("s1", 0).replica
    store.until(lambda: leader.counted["snapshots_under_way"])
    store.pause(STEADY_SECONDS + 15)
    assert leader.leads and leader.counted["snapshots_under_way"]
    store.internet.distance.clear()
    store.until(lambda: store.replica("s1", 1).leads)


@pytest.mark.parametrize("group", ["s0", "m"])
def test_a_rebuild_survives_a_crash_at_each_sync(store: DamagedStore, group: str) -> None:
    store.begin(3)
    for sync in range(1, REBUILD_SYNCS_MAX + 1):
        store._pass_a_day()
        process = store.hosts[1].process
        assert process is not None
        process.crash_at_sync = sync
        store.heal(store.damage(group, 1))
    assert process.running, "a rebuild has more syncs than this test tries"


@pytest.mark.gate
@pytest.mark.parametrize("group", ["s0", "m"])
def test_a_machine_waits_for_room_for_the_new_store(store: DamagedStore, group: str) -> None:
    store.begin(3)
    host, case = store.hosts[1], store.damage(group, 1, Flaw.UNOPENABLE)
    host.is_full = True
    store.until(lambda: "disk is full" in store._facts(case).get("rebuild_waits", ""))
    store.pause(WATCH_SECONDS)
    host.is_full = False
    store.heal(case)


@pytest.mark.gate
def test_a_manager_that_is_damaged_while_it_joins_is_rebuilt(store: DamagedStore) -> None:
    """It has applied no entry yet, so only its command line tells it that there are other copies."""
    store.begin(3)
    store.hosts.append(host := Host(store.site, "kv3", store._new_ip(), ""))
    host.start(join=(store.hosts[0].address,))
    while store.replica("m", 3) is None:
        store.world.step()
    store.heal(store.damage("m", 3, Flaw.UNOPENABLE))


@pytest.mark.gate
def test_a_manager_without_a_store_finds_a_leader_that_has_moved(store: DamagedStore) -> None:
    store.begin(3)
    moved, damaged, _ = store.hosts
    store.pause(3)
    store._by_hand[damaged] = None
    case = store.damage("m", 1, Flaw.CRASHED)
    moved.ip = store._new_ip()
    store.restart(moved)
    store.pause(3)
    store.result(store.leader("m").transfer_leader(0))
    store.restart(damaged)
    store.heal(case)


@pytest.mark.gate
def test_a_transfer_does_not_complete_once_its_target_has_reported_damage(store: DamagedStore) -> None:
    store.begin(3)
    store.internet.distance[store.hosts[1].ip] = 0.05
    store.result(store.client.put(b"a", b"old"))
    store.client.put(b"a", b"old")  # The target lacks this entry when the transfer begins.
    store.pause(0.02)
    assert store.replica("s0", 0).replica.transfer_leadership(store.replica("s0", 1).member)
    store.heal(store.damage("s0", 1))


def test_a_join_may_outlast_the_store_of_the_manager_that_handles_it(store, monkeypatch) -> None:
    """The leading manager probes the newcomer, and is rebuilt before that probe ends."""
    probes, probe = [], Manager.probe

    def hold_the_first(manager, address):
        if probes or len(store.hosts) < 4:
            return probe(manager, address)
        probes.append(Deferred())
        return probes[0]

    monkeypatch.setattr(Manager, "probe", hold_the_first)
    store.begin(3)
    state = store.leader("m").fsm
    store.join(join=(store.hosts[0].address,))
    store.until(lambda: probes)
    case = store.damage("m", 0)
    store.until(lambda: case.is_discarded and store.replica("m", 0) is not None)
    assert state.settings is not None and state is not store.replica("m", 0).fsm
    probes[0].callback(SLOW)
    store.heal(case)


def test_the_comparison_before_a_rebuild_needs_a_majority_of_the_present_voters(store: DamagedStore) -> None:
    """Just after a join, a replica may know neither the third machine nor that the group has three votes."""
    store.begin(3)
    for node in store.hosts[1].process.nodes:
        if node.setup.group == "s0":
            node.comparer.follow({number: node.comparer.addresses[number] for number in (0, 1)}, {0})
            node.comparer.follow = lambda addresses, voters: None
    store.damage("s0", 0, Flaw.WRONG)
    store.obstacle(case := store.damage("s0", 1))
    store.until(lambda: "too few intact replicas respond" in store._facts(case)["rebuild_waits"])
