"""A server registers with the managers' leader, in whatever order their addresses are configured."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from itertools import permutations
from typing import Any

import pytest
import pytest_twisted  # type: ignore[import-untyped]
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory
from twisted.internet.task import deferLater

import madkv.server.registration as module
from madkv.errors import Busy, MadKVError, NotLeader, Rejected
from madkv.model.addresses import Address
from madkv.model.ranges import NOTHING
from madkv.raft.configuration import Configuration
from madkv.rpc.protocol import BoxProtocol
from madkv.server.registration import Registration
from madkv.wire import codec
from madkv.wire.boxes import ASK, COMMAND, Box, blob, field
from madkv.wire.registration import Assignment, RegisterRequest

network: Any = reactor
NOBODY = Configuration(frozenset())


class Manager(BoxProtocol):
    """Responds as manager `number` of a group whose leader is manager `leader`."""

    number = leader = 0
    refusal: MadKVError | None = None

    def box_received(self, box: Box) -> None:
        tag = box[ASK]
        if box[COMMAND] == codec.HELLO:
            fields = codec.integer(b"version", codec.PROTOCOL_VERSION) + field(b"role", b"manager")
            self.send(codec.answer(tag, fields + field(b"boot", b"") + field(b"node", b"m.%d" % self.number)))
        elif self.refusal is not None:
            self.send(codec.answer_error(tag, self.refusal))
        elif self.number != self.leader:
            why = f"this replica does not lead its group; leader: {self.leader}"
            self.send(codec.answer_error(tag, NotLeader(why, self.leader)))
        else:
            fields = field(b"cluster", b"c") + codec.integer(b"epoch", 0) + blob(b"ownership", NOTHING.encode())
            fields += field(b"addresses", b"m.0=192.0.2.1:3666,m.1=192.0.2.2:3666")
            self.send(codec.answer(tag, fields + field(b"first", NOBODY.encode()) + field(b"wanted", NOBODY.encode())))


def manager(number: int, leader: int = 0) -> Callable[[], Manager]:
    """Return a protocol factory function for this manager."""

    def make() -> Manager:
        protocol = Manager(network)
        protocol.number, protocol.leader = number, leader
        return protocol

    return make


@asynccontextmanager
async def listening(*makes: Callable[[], Manager]) -> AsyncIterator[list[Address]]:
    """Listen with each of these protocol factories, and yield the addresses."""
    ports = []
    for make in makes:
        factory = Factory.forProtocol(make)
        factory.noisy = False
        ports.append(network.listenTCP(0, factory, interface="127.0.0.1"))
    try:
        yield [("127.0.0.1", port.getHost().port) for port in ports]
    finally:
        for port in ports:
            await port.stopListening()


@asynccontextmanager
async def registering(
    addresses: list[Address], accept: Callable[[Assignment], object], reject: Any = print, cluster: str = ""
) -> AsyncIterator[Registration]:
    """Run a registration against these managers."""
    registration = Registration(
        network,
        addresses,
        RegisterRequest(cluster, 0, 0, bytes(16), 1, 0, "", 1),
        report=dict,
        accepted=accept,
        rejected=reject,
    )
    try:
        registration.start()
        yield registration
        await deferLater(network, 0)  # do not stop it from within its own callback
    finally:
        await registration.stop()


class WrongNode(Manager):
    """Another process at a manager's address."""

    role, cluster = b"server", b"another"
    registered = 0

    def box_received(self, box: Box) -> None:
        if box[COMMAND] == codec.HELLO:
            fields = codec.integer(b"version", codec.PROTOCOL_VERSION) + field(b"role", self.role)
            fields += field(b"boot", b"") + field(b"node", b"s0.0") + field(b"cluster", self.cluster)
            self.send(codec.answer(box[ASK], fields))
        else:
            type(self).registered += 1
            super().box_received(box)


class OtherManager(WrongNode):
    """A manager of another cluster."""

    role = b"manager"


class WaitingManager(Manager):
    """A manager that never finds the other managers."""

    refusal = Busy("this manager is waiting for the others")


@pytest_twisted.ensureDeferred
async def test_a_bootstrapping_manager_does_not_block_registration() -> None:
    assert await lines_until([WaitingManager, Manager], cluster="") == []


@pytest_twisted.ensureDeferred
async def test_a_server_knows_each_manager_at_one_address() -> None:
    """If the address that responded alternated with another one, each change would cause a disk write."""
    accepted: Deferred[Assignment] = Deferred()
    async with listening(manager(0)) as addresses, registering(addresses, accepted.callback):
        assignment = await accepted.addTimeout(10, network)
        assert assignment.addresses == {"m.0": ("192.0.2.1", 3666), "m.1": ("192.0.2.2", 3666)}


class RefusingManager(Manager):
    """A manager that has this server registered with another disk."""

    refusal = Rejected("this disk was replaced")


class StoppedManager(Manager):
    """A manager that hangs after the handshake."""

    def box_received(self, box: Box) -> None:
        if box[COMMAND] == codec.HELLO:
            super().box_received(box)


@pytest_twisted.ensureDeferred
async def test_a_hung_manager_is_logged_as_unresponsive(monkeypatch: pytest.MonkeyPatch) -> None:
    logged: list[str] = []

    def log(_: Registration, text: str, **__: object) -> None:
        logged.append(text)
        monkeypatch.setattr(module, "CALL_SECONDS_MAX", 20.0)  # on a busy host, the next manager may be slow too

    monkeypatch.setattr(module, "CALL_SECONDS_MAX", 0.05)
    monkeypatch.setattr(Registration, "_log_failure", log)
    assert await lines_until([StoppedManager, Manager]) == []
    assert len(logged) == 1 and logged[0].endswith(": no answer within 0.05 seconds"), logged


async def lines_until(kinds: list[type[Manager]], rejections: int = 0, cluster: str = "c") -> list[str]:
    """Register with managers of these kinds until one accepts, or up to `rejections` times. Return the rejections."""
    over: Deferred[object] = Deferred()
    lines: list[str] = []

    def rejected(why: Exception, by_wrong_nodes: bool) -> None:
        assert by_wrong_nodes == (RefusingManager not in kinds)
        lines.append(str(why))
        if len(lines) == rejections:
            over.callback(None)

    async with (
        listening(*[partial(kind, network) for kind in kinds]) as addresses,
        registering(addresses, over.callback, rejected, cluster),
    ):
        await over.addTimeout(20, network)
    return lines


@pytest_twisted.ensureDeferred
async def test_wrong_nodes_at_some_addresses_do_not_block_registration(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a manager has moved, its old address may belong to another cluster, or to a node that is not a manager."""
    monkeypatch.setattr(module, "AGAIN_SECONDS", 0.01)
    for kinds in ([WrongNode, Manager], [OtherManager, WrongNode, Manager], [OtherManager, Manager]):
        assert await lines_until(kinds) == []


@pytest_twisted.ensureDeferred
async def test_no_registration_is_sent_to_a_wrong_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """A retry does not reuse a connection that turned out to lead to the wrong node, either."""
    monkeypatch.setattr(module, "AGAIN_SECONDS", 0.01)
    for kind, why in (
        (WrongNode, "is server s0.0, not a manager"),
        (OtherManager, "these managers belong to cluster"),
    ):
        monkeypatch.setattr(kind, "registered", 0)
        for kinds in ([kind], [kind, kind, kind]):
            lines = await lines_until(kinds, 3)
            assert len(lines) == 3 and all(why in line for line in lines), lines
        assert kind.registered == 0


@pytest_twisted.ensureDeferred
async def test_a_rejection_by_its_own_managers_is_reported_as_such(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "AGAIN_SECONDS", 0.01)
    assert await lines_until([RefusingManager, Manager], 2) == ["this disk was replaced"] * 2


class Silent(Manager):
    """A manager that never responds."""

    made: Deferred["Silent"]
    ended: Deferred[None]

    def connectionMade(self) -> None:
        super().connectionMade()
        self.made.callback(self)

    def connectionLost(self, *reason: Any) -> None:
        super().connectionLost(*reason)
        self.ended.callback(None)

    def box_received(self, box: Box) -> None:
        pass


@pytest_twisted.ensureDeferred
async def test_stopping_during_the_handshake_closes_the_connection() -> None:
    Silent.made, Silent.ended = Deferred(), Deferred()
    async with listening(partial(Silent, network)) as addresses:
        async with registering(addresses, print):
            await Silent.made.addTimeout(20, network)
        await Silent.ended.addTimeout(20, network)


@pytest.mark.parametrize("leader", range(3))
@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
@pytest_twisted.ensureDeferred
async def test_registration_sticks_to_the_leader(
    order: tuple[int, ...], leader: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connection is reused too, since a server registers every few seconds for as long as it runs."""
    monkeypatch.setattr(module, "AGAIN_SECONDS", 0.01)
    made: list[int] = []

    def make(number: int) -> Manager:
        made.append(number)
        return manager(number, leader)()

    often: Deferred[None] = Deferred()
    accepted: list[Assignment] = []

    def accept(assignment: Assignment) -> None:
        accepted.append(assignment)
        if len(accepted) == 5:
            often.callback(None)

    async with (
        listening(*[partial(make, number) for number in order]) as addresses,
        registering(addresses, accept),
    ):
        await often.addTimeout(20, network)
    assert made[-1] == leader and made.count(leader) == 1


@pytest_twisted.ensureDeferred
async def test_the_managers_may_be_given_in_any_order() -> None:
    async with listening(*map(manager, range(3))) as addresses:
        for order in ((1, 0, 2), (1, 2, 0), (2, 0, 1), (2, 1, 0), (0, 1, 2)):
            accepted: Deferred[Assignment] = Deferred()
            async with registering([addresses[number] for number in order], accepted.callback):
                assert (await accepted.addTimeout(10, network)).cluster == "c", order


@pytest_twisted.ensureDeferred
async def test_peers_supply_managers_when_all_known_ones_have_left() -> None:
    async with listening(manager(0)) as gone:
        pass
    accepted: Deferred[Assignment] = Deferred()
    async with listening(manager(0)) as there, registering(gone, accepted.callback) as registration:
        registration.heard_of.update(dict.fromkeys(there))
        assert (await accepted.addTimeout(30, network)).cluster == "c"
