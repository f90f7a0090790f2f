"""If the old majority turns out to be alive after `--alone`, it is shut down or reported."""

from pathlib import Path

import pytest

from madkv.machine.force_new_cluster import _identity_of
from madkv.manager.former_clusters import POLL_SECONDS, REPORT_SECONDS
from madkv.manager.placement import ClusterFSM
from madkv.model.node_id import NodeId
from madkv.model.partitions import MANAGERS
from madkv.model.settings import Settings
from madkv.raft.configuration import Configuration, Member
from madkv.raft.messages import Entry, EntryKind, HardState
from madkv.state.operations import BootstrapCluster, ForceNewCluster, Join, RaiseLevel, Register, Tick, encode
from madkv.status.health import ailments
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import ADDRESSES_FILE
from tests.node.simulated_machines import SimulatedMachine, Store
from tools.sim.fake_storage import FakeStorage

ME = Member(0, b"the new disk id.")


def force_new_cluster(machine: SimulatedMachine, me: Member = ME) -> None:
    """Apply the equivalent of `force_new_cluster` to a stopped machine's fake stores."""
    alone = Configuration(frozenset((me,)))
    for partition, directory in machine.directories.items():
        store = FakeStorage(directory.disk, alone)
        index, term = store.last_index, store.hard_state.term + 1
        operation = encode(0, ForceNewCluster(*me) if partition == MANAGERS else Tick())
        entries = (
            Entry(index + 1, term, EntryKind.CONFIGURATION, alone.encode()),
            Entry(index + 2, term, EntryKind.OPERATION, operation),
        )
        batch = Batch(HardState(term, me), entries)
        store.write(batch)
        store.written(batch)
        directory.identity = _identity_of(me, directory.identity)
        (directory.path / ADDRESSES_FILE).unlink(missing_ok=True)
    machine.previous = None


def problems(machine: SimulatedMachine) -> str:
    return "\n".join(ailments({NodeId(None, 0): machine.nodes[1].service.status()}, None))


def test_a_former_majority_exits_when_it_reaches_the_new_store(tmp_path: Path) -> None:
    store = Store(tmp_path, 3)
    first, *others = store.machines
    first.kill()
    force_new_cluster(first)
    first.start()
    store.until(lambda: all(each.exit_message for each in others), seconds=3)
    assert all("has forced the new cluster" in each.exit_message for each in others)
    assert "running at 10.0.0.2:3777, 10.0.0.3:3777" in problems(first)
    store.run(1.2 * REPORT_SECONDS)  # The machine's clock may be slow.
    assert "--alone" not in problems(first)


@pytest.mark.gate
def test_a_former_member_exits_although_its_link_to_the_survivor_is_idle(tmp_path: Path) -> None:
    """Only leaders send to a standby, so a follower does not notice that its connection to the standby is half-open."""
    store = Store(tmp_path, 3)
    standby = SimulatedMachine(store, 3, "10.0.0.4")
    store.join(standby, store.machines[0])
    store.until(lambda: all(host.links.connected.get(3) for each in store.machines for host in each.hosts))
    store.run(1)
    store.internet.dark.add(standby.ip)
    standby.kill()
    force_new_cluster(standby, Member(3, ME.disk))
    standby.start()
    store.until(lambda: all(each.exit_message for each in store.machines), seconds=10)
    assert all("has forced the new cluster" in each.exit_message for each in store.machines)


def test_a_server_of_the_former_cluster_exits_even_without_its_manager(tmp_path: Path) -> None:
    """Servers that run as separate daemons keep serving without their managers."""
    store = Store(tmp_path, 3)
    first, second, _ = store.machines
    first.kill()
    second.hosts[1].links.stop()
    force_new_cluster(first)
    first.start()
    store.until(lambda: bool(second.exit_message), seconds=3)
    assert second.exit_message.startswith("s0.0 (10.0.0.1:3777) refuses this replica: it has forced the new cluster")
    assert "keep this directory, which may have writes that the new cluster lacks" in second.exit_message


def test_a_former_majority_that_does_not_know_the_new_address_is_reported(tmp_path: Path) -> None:
    store = Store(tmp_path, 3)
    first, *others = store.machines
    first.kill()
    force_new_cluster(first)
    first.move("10.0.0.9")
    store.internet.dark.update(each.ip for each in others)
    first.start()
    store.run(POLL_SECONDS / 2)
    assert "--alone" not in problems(first)
    store.internet.dark.difference_update(each.ip for each in others)
    store.until(lambda: "running at 10.0.0.2:3777, 10.0.0.3:3777" in problems(first), seconds=POLL_SECONDS)
    assert not any(each.exit_message for each in others), "a rehearsal on a copy must not stop the original"


@pytest.mark.parametrize(("level", "addresses"), [(4, set()), (5, {("kv1", 3777), ("::1", 3778)})])
def test_the_lost_addresses_are_stored_from_level_5_on(level: int, addresses: set[tuple[str, int]]) -> None:
    founder, state, restored = Configuration(frozenset((Member(0, bytes(16)),))), ClusterFSM(), ClusterFSM()
    operations = (
        RaiseLevel(level),
        BootstrapCluster(Settings(1, (("kv0", 3777),)), founder, ((b"", 0),)),
        Register(0, 0, bytes(16), ()),
        Join(b"1" * 16, ("kv1", 3777)),
        Join(b"2" * 16, ("::1", 3778)),
        ForceNewCluster(*ME),
    )
    for index, operation in enumerate(operations, 1):
        assert state.apply(index, 0, operation) is None
    rows = [(key, row) for key, row in state.take_changes().items() if row is not None]
    restored.restore(rows, len(operations))
    assert state.former_addresses == restored.former_addresses == addresses
