"""A process started on a copy of a simulated machine's directory does not displace the original."""

from pathlib import Path

import pytest

from madkv.node.transport.clones import CloneGuard
from madkv.raft.succession import Reason
from madkv.storage.directory.directory import Identity
from tests.node.simulated_machines import SimulatedMachine, Store

COPY = "this directory is a copy of another machine's: "


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path, 3)


def is_accepted(machine: SimulatedMachine) -> bool:
    return any(node.serving.host.links.was_accepted for node in machine.nodes if node.has_store)


@pytest.mark.gate
@pytest.mark.parametrize("witness", ["the original", "its peers"])
def test_a_clone_exits_and_stays_out_while_the_original_restarts(store: Store, witness: str) -> None:
    original = store.machines[2]
    clone = original.clone("10.0.1.1")
    if witness == "its peers":
        clone.previous = clone.address
    else:
        store.internet.cut |= {frozenset((clone.ip, each.ip)) for each in store.machines[:2]}
    clone.start()
    store.until(lambda: bool(clone.exit_message))
    assert clone.exit_message.startswith(f"{COPY}the original was running at 10.0.0.3:3777.")
    assert not is_accepted(clone)
    store.internet.cut.clear()
    original.kill()
    clone.start()  # restart it, as a supervisor would
    assert clone.exit_message.startswith(COPY)
    store.run(5)
    original.start()
    store.until_healthy()


@pytest.mark.gate
def test_an_old_copy_does_not_replace_a_machine_that_is_down(store: Store) -> None:
    founder, _, original = store.machines
    clone = original.clone("10.0.1.1")
    founder.kill()  # This forces elections, and the new leaders append entries that the copy lacks.
    founder.start()
    store.until_healthy()
    for host in original.hosts:
        if host.leads:
            host.replica.hand_over(Reason.SHUTDOWN)
    store.run(3)
    original.kill()
    clone.start()
    store.until(lambda: bool(clone.exit_message))
    assert clone.exit_message.startswith(f"{COPY}it lacks writes")
    original.start()
    store.until_healthy()


@pytest.mark.gate
def test_the_younger_process_exits_even_if_one_peer_has_accepted_it(store: Store) -> None:
    _, peer, original = store.machines
    clone = original.clone("10.0.1.1")
    clone.previous = clone.address
    store.internet.cut = {frozenset((peer.ip, original.ip)), frozenset((clone.ip, store.machines[0].ip))}
    peer.kill()
    peer.start()
    clone.start()
    store.until(lambda: all(host.links.connected[2] for host in peer.hosts))
    store.internet.cut.remove(frozenset((peer.ip, original.ip)))
    store.run(10)
    assert (original.exit_message, clone.exit_message) == ("", "")
    store.internet.cut.clear()
    store.until(lambda: bool(clone.exit_message))
    store.until_healthy()


@pytest.mark.gate
@pytest.mark.parametrize("name", ["", "kv2"], ids=["same address", "another name for it"])
def test_a_restart_after_a_power_loss_is_not_a_clone(store: Store, name: str) -> None:
    """The peers' connections to the previous process still appear to be open."""
    machine = store.machines[2]
    store.internet.dark.add(machine.ip)
    machine.kill()
    machine.name = name
    machine.start()
    store.until(lambda: all(host.links.connected == {0: True, 1: True} for host in machine.hosts))
    assert (machine.exit_message, len(machine.hosts)) == ("", 2)


def test_a_copy_can_force_a_new_cluster(tmp_path: Path) -> None:
    """Forcing a new cluster assigns a new disk id, to which the recorded refusal does not apply."""
    errors: list[Exception] = []
    old, new = (
        CloneGuard(directory=tmp_path, identity=Identity("c", "m.1", disk * 16), fail=errors.append, is_suspect=False)
        for disk in (b"o", b"n")
    )
    old.exit("why")
    assert (old.refusal(), new.refusal()) == (str(errors[0]), "")
