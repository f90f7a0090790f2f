"""An empty machine takes the place of a lost disk, also if the intact disks have moved, on the simulator's reactor."""

from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.protocol import Factory, Protocol
from twisted.python.failure import Failure

from madkv.errors import MadKVError
from madkv.levels import LATEST
from madkv.manager.machine_handlers import LOST_SECONDS
from madkv.wire.registration import Joined, JoinRequest
from tests.node.simulated_machines import PORT, Store
from tools.sim.reactor import Reactor
from tools.sim.world import LocalClock

EMPTY_DISK = b"an empty disk   "


def rotate(store: Store) -> None:
    """Lose the last disk, restart the first at its address, and let an empty machine wait at the first's address."""
    first, *others, lost = store.machines
    for machine in store.machines:
        machine.kill()
    first.ip, lost.ip = lost.ip, first.ip
    for machine in (first, *others):
        machine.start()
    waiting = Reactor(store.internet, lost.ip, LocalClock(store.world, lambda: None), lambda: None)
    waiting.listenTCP(PORT, Factory.forProtocol(Protocol))


def is_admitted(store: Store) -> bool:
    """Send the empty machine's request to the managers' leader, if there is one."""
    responses: list[Any] = []
    for machine in store.machines:
        if machine.hosts[1:] and machine.hosts[1].leads:
            join = JoinRequest(EMPTY_DISK, store.machines[-1].address, replaces=True, known_level=LATEST)
            request = machine.nodes[1].service.handlers.machines.join(join, lambda name: None)
            Deferred.fromCoroutine(request).addBoth(responses.append)
            store.until(lambda: bool(responses))
            return not (isinstance(responses[0], Failure) and responses[0].trap(MadKVError))
    return False


@pytest.mark.gate
@pytest.mark.parametrize("count", [3, 5])
def test_the_lost_disk_is_replaced_rather_than_the_one_that_has_moved(tmp_path: Path, count: int) -> None:
    store = Store(tmp_path, count)
    rotate(store)
    store.until(lambda: is_admitted(store))
    store.run(1)
    assert store.machines[1].hosts[1].fsm.number_of(EMPTY_DISK) == count - 1


@pytest.mark.gate
@pytest.mark.parametrize(("count", "crashes"), [(3, False), (3, True), (5, False)])
def test_a_disk_is_kept_until_its_move_is_published(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int, crashes: bool
) -> None:
    """If the moved machine crashes during the request, the remaining voter is no quorum."""
    store = Store(tmp_path, count)
    first, *others, _ = store.machines
    monkeypatch.setattr("madkv.manager.address_handlers.AddressHandlers.follow_machine", lambda *_: succeed(None))
    rotate(store)
    store.run(LOST_SECONDS + 2)
    if first.hosts[1].leads:
        Deferred.fromCoroutine(first.hosts[1].transfer_leader(1))
        store.run(LOST_SECONDS + 2)
    if crashes:
        store.world.later(0.05, first.kill)
    assert not is_admitted(store)
    if crashes:
        first.start()
    store.run(3)
    assert not any(slot.is_vacant for slot in others[0].hosts[1].fsm.slots.values())


def test_two_machines_whose_joins_were_interrupted_may_swap_addresses(tmp_path: Path) -> None:
    store = Store(tmp_path, 1)
    handlers, disks, ips = (
        store.machines[0].nodes[1].service.handlers,
        [b"a" * 16, b"b" * 16],
        ["10.9.0.1", "10.9.0.2"],
    )
    for ip in ips:
        waiting = Reactor(store.internet, ip, LocalClock(store.world, lambda: None), lambda: None)
        waiting.listenTCP(PORT, Factory.forProtocol(Protocol))
    responses: list[Any] = []
    for disk, ip in (*zip(disks, ips, strict=True), *zip(disks, reversed(ips), strict=True)):
        responses.clear()
        Deferred.fromCoroutine(
            handlers.machines.join(JoinRequest(disk, (ip, PORT), known_level=LATEST), lambda name: None)
        ).addBoth(responses.append)
        store.until(lambda: bool(responses))
        assert isinstance(responses[0], Joined), responses
    assert [handlers.addresses.client_addresses()[0, number][0] for number in (1, 2)] == ips[::-1]
