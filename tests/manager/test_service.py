"""A manager's port: responses and error messages for servers, clients, operators and other managers."""

import json
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import attrs
import pytest
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionDone, ConnectionRefusedError, TimeoutError
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import MadKVError, NotLeader, Rejected
from madkv.limits import CALLS_PER_CONNECTION_MAX
from madkv.manager.address_order import SLOW
from madkv.manager.bootstrap import IntroduceRequest, IntroduceResponse
from madkv.manager.cluster_state import cluster_id
from madkv.manager.handlers import Handlers
from madkv.manager.manager import PROBE_SECONDS_MAX
from madkv.manager.manager import Manager as ManagerNode
from madkv.manager.registrar import new_cluster_advice
from madkv.model.partitions import MANAGERS, PartitionMap
from madkv.model.ranges import Ownership
from madkv.model.settings import Settings
from madkv.node.setup import Setup
from madkv.raft.configuration import Configuration, Member
from madkv.replica.proposals import Callback
from madkv.state.operations import FillManager, Operation
from madkv.wire import codec, commands
from madkv.wire.boxes import Box, field, join_blob
from tests.memory_network import MemoryNetwork
from tools.fixtures.connections import Client
from tools.fixtures.managers import MANAGERS_OF_THREE, ME, PORTS, SETTINGS, Manager, register_fields
from tools.fixtures.servers import FakeProcess, starting_manager

NEW_CLUSTER_ADVICE = (
    "For a new, empty cluster, stop all nodes and move their directories away; this manager has /data/m"
)
ALONE = Settings(1, (("127.0.0.1", 3777), ("127.0.0.1", 3778)))


class RegisterTest(SynchronousTestCase):
    def refused(self, box: Box, code: bytes = b"REFUSED") -> str:
        self.assertEqual(box.get(b"_error_code"), code, box)
        return box[b"_error_description"].decode()

    def test_a_group_forms_once_all_replicas_register(self) -> None:
        manager = Manager().found()
        for replica in range(3):
            box = manager.register(0, replica)
            self.assertEqual(box[b"cluster"].decode(), cluster_id(MANAGERS_OF_THREE))
            self.assertEqual(box[b"epoch"], b"1")
            self.assertEqual(Ownership.decode(join_blob(box, b"ownership") or b""), manager.fsm.ownership_of(0))
            wanted = Configuration.decode(box[b"wanted"])
            self.assertEqual({each.replica for each in wanted.voters}, set(range(replica + 1)))
            self.assertEqual(b"first" in box, replica == 2)
        self.assertEqual(Configuration.decode(box[b"first"]), wanted)
        self.assertEqual(manager.register(0, 0)[b"first"], box[b"first"])

    def test_nothing_is_proposed_when_nothing_changes(self) -> None:
        manager = Manager().found()
        manager.register_all(0)
        before = manager.replica.core.log.last_index
        for _ in range(3):
            self.assertNotIn(b"_error", manager.register(0, 1, cluster=manager.fsm.cluster))
        self.assertEqual(manager.replica.core.log.last_index, before)

    def test_ports_may_change_once_a_group_has_started(self) -> None:
        manager = Manager().found()
        manager.register_all(0)
        before = manager.replica.core.log.last_index
        for other in ({"p2p_port": 9}, {"peers": "h:3702,h:3700"}, {"api_port": 9}):
            self.assertNotIn(b"_error", manager.register(0, 1, cluster=manager.fsm.cluster, **other))
        self.assertEqual(manager.replica.core.log.last_index, before, "only the first start's ports are stored")

    def test_inconsistent_registrations_are_rejected(self) -> None:
        manager = Manager().found()
        manager.register_all(0)
        self.assertNotIn(b"_error", manager.register(1, 0))
        cluster = manager.fsm.cluster
        for partition, replica, other, line in (
            (0, 1, {"cluster": "0123456789abcdef"}, "this server's directory belongs to cluster 0123456789abcdef; "
             f"these managers belong to cluster {cluster}: see its --backer and its --managers"),
            (2, 0, {}, "there is no partition 2: the managers have 6 --servers with --server-rf 3, so partitions are "
             "numbered 0 to 1"),
            (1, 3, {"peers": "a:1,b:2"}, "there is no replica 3: the managers' --server-rf is 3"),
            (1, 2, {"api_port": 9}, "s1.2 has --api-port 9; the managers' --servers says 127.0.0.1:3782"),
            (1, 0, {"peers": "", "rf": 1}, "s1.0 has --peers for 1 replicas; the managers' --server-rf is 3"),
            (1, 0, {"peers": "a:1,b:2,c:3,d:4", "rf": 5}, "s1.0 has --peers for 5 replicas; the managers' --server-rf "
             "is 3"),
            (1, 1, {"p2p_port": 9}, "s1.1 was started with --p2p-port 9, s1.0 was registered with port 3711 for s1.1 "
             "in --peers"),
            (1, 1, {"peers": "h:3702,h:3700"}, "s1.1 was started with port 3702 for s1.0 in --peers, s1.0 was "
             "registered with --p2p-port 3710"),
            (0, 1, {"disk": b"x" * 16}, "s0.1 is registered on another disk. Start it on its original directory. "
             "If that disk is permanently lost: "
             f"`madkv replace-disk s0.1 --managers …`, then restart this process. {NEW_CLUSTER_ADVICE}"),
        ):  # fmt: skip
            before = manager.replica.core.log.last_index
            self.assertEqual(self.refused(manager.register(partition, replica, **other)), line)
            self.assertEqual(manager.replica.core.log.last_index, before, "a rejection appends no entry")

    def test_server_addresses_may_change_before_first_registration(self) -> None:
        """This happens if a store is killed right after its first start, and restarted on another port."""
        manager = Manager(Settings(1, (("127.0.0.1", 4000),)), Configuration(frozenset((ME,))))
        manager.settings = Settings(1, (("127.0.0.1", 3777),))
        manager.found()
        manager.answering = {("127.0.0.1", 4000): (0, 0)}
        self.assertIn(b"first", manager.register(0, 0, api_port=4000, peers=""))
        self.assertEqual(manager.handlers.addresses.client_addresses(), {(0, 0): ("127.0.0.1", 4000)})

    def mixed_up(self, *order: int) -> Manager:
        """Return a cluster whose partition 0 responds in a different order than --servers lists."""
        manager = Manager().found()
        manager.answering = {SETTINGS.addresses[0, at]: (0, replica) for at, replica in enumerate(order)}
        return manager

    def test_misordered_servers_are_rejected(self) -> None:
        for order, line in (
            ((0, 2, 1), "the managers' --servers has 127.0.0.1:3778 for s0.1, but s0.2 answers there"),
            ((1, 2, 0), "the managers' --servers has 127.0.0.1:3777 for s0.0, but s0.1 answers there"),
        ):
            manager = self.mixed_up(*order)
            refused = self.refused(manager.register(0, next(at for at, each in enumerate(order) if at != each)))
            self.assertEqual(
                refused,
                f"{line}: start each server at its address in that list. To reorder --servers instead, stop all nodes "
                "and move their directories away, which gives a new, empty cluster",
            )

    def test_the_last_misordered_server_detects_the_error(self) -> None:
        manager = self.mixed_up(1, 2, 0)
        addresses = list(manager.answering)
        last = manager.answering.pop(addresses[2])  # s0.0 has not started yet
        self.assertNotIn(b"_error", manager.register(0, 1))
        manager.answering[addresses[2]] = last
        self.assertIn("but s0.1 answers there", self.refused(manager.register(0, 0)))
        self.assertNotIn(b"_error", manager.register(0, 1), "a registered server is not probed again")

    def test_nat_does_not_cause_rejections(self) -> None:
        """One server responds at every address, or only one responds at another's address."""
        for order in ((0, 0, 0), (1, 1, 1)):
            self.mixed_up(*order).register_all(0)
        manager = self.mixed_up(0, 1, 2)
        manager.answering = {SETTINGS.addresses[0, 0]: (0, 2), SETTINGS.addresses[0, 1]: (7, 7)}
        manager.register_all(0)

    def test_a_replaced_disk_does_not_prompt_retiring_its_replacement(self) -> None:
        manager = Manager().found()
        manager.register_all(0)
        cluster = manager.fsm.cluster
        replaced = "this disk of s0.1 has been replaced: start it on "
        line = self.refused(manager.register(0, 1, disk=b"x" * 16, cluster=cluster))
        self.assertTrue(line.startswith(replaced + "the replacement's directory."), line)
        manager.client.call(codec.REPLACE_DISK, field(b"node", b"s0.1"))
        line = self.refused(manager.register(0, 1, disk=b"x" * 16, cluster=cluster))
        self.assertEqual(line, replaced + "an empty directory")
        self.assertNotIn(b"_error", manager.register(0, 1, disk=b"x" * 16))
        self.assertNotIn(b"_error", manager.register(0, 1, disk=b"x" * 16, cluster=cluster))

    def test_an_unreplicated_server_registers(self) -> None:
        manager = Manager(ALONE, Configuration(frozenset((ME,)))).found()
        box = manager.register(1, 0, p2p_port=0)
        self.assertEqual(len(Configuration.decode(box[b"first"]).voters), 1)
        self.assertEqual(
            self.refused(manager.register(1, 0, p2p_port=0, disk=b"x" * 16)),
            "s1 is registered on another disk, which holds its only copy: start it on its original directory. "
            + NEW_CLUSTER_ADVICE,
        )

    def test_invalid_arguments_are_rejected(self) -> None:
        manager = Manager().found()
        for name in ("cluster", "partition", "replica", "disk", "api_port", "p2p_port", "peers", "rf"):
            self.assertEqual(
                self.refused(manager.register(0, 0, **{name: None}), b"INVALID_ARGUMENT"),
                f"the argument {name!r} is missing",
            )
        for other in (
            {"disk": b"short"}, {"peers": b"\xff"}, {"cluster": b"\xff"}, {"peers": "nonsense"}, {"peers": "a:1,a:1"},
            {"peers": ",".join(f"h:{port}" for port in range(1, 5000))},
            {"rf": 1}, {"p2p_port": 0}, {"p2p_port": 70_000}, {"replica": -1}, {"api_port": "x"},
        ):  # fmt: skip
            self.refused(manager.register(0, 0, **other), b"INVALID_ARGUMENT")
        self.assertEqual(manager.fsm.missing(), ["s0.0", "s0.1", "s0.2", "s1.0", "s1.1", "s1.2"])
        self.assertIn("cluster 'a\\nb';", self.refused(manager.register(0, 0, cluster="a\nb")))
        # Numbers too large for a log entry.
        self.assertIn("no partition", self.refused(manager.register(0, 0, partition=2**63 - 1)))
        self.assertIn("no replica", self.refused(manager.register(0, 0, replica=2**63 - 1)))

    def test_the_amp_declaration_matches_the_handler(self) -> None:
        manager = Manager().found()
        manager.register_all(0)
        values = {
            "cluster": b"", "partition": 0, "replica": 0, "disk": b"%016d" % 0, "api_port": 3777, "p2p_port": 3700,
            "peers": b"127.0.0.1:3701,127.0.0.1:3702", "rf": 3, "has_vote": True,
        }  # fmt: skip
        strings = commands.Register.makeArguments(values, None)
        fields = b"".join(field(name, value) for name, value in strings.items())
        box = manager.client.call(codec.REGISTER, fields)
        answer = commands.Register.parseResponse(box, None)
        self.assertEqual(answer["epoch"], 1)
        self.assertEqual(Configuration.decode(answer["first"]), manager.fsm.first_configurations[0])


def test_a_non_utf8_directory_can_appear_in_a_message() -> None:
    line = new_cluster_advice(Path(os.fsdecode(b"/data/f\xfcr")))
    assert rb"this manager has /data/f\xfcr" in codec.answer_error(b"1", Rejected(line))


class AddressesTest(SynchronousTestCase):
    """Client addresses: the partition map publishes them, and follows nodes that move."""

    new = ("10.0.0.5", 4777)

    def manager(self) -> Manager:
        manager = Manager()
        manager.found().register_all(0, 1)
        manager.answering = {address: place for place, address in manager.fsm.addresses.items()}
        return manager

    def moved(self, manager: Manager, nodes: str) -> str:
        """Move nodes, and return the error message or ""."""
        return manager.client.call(codec.MOVE, field(b"nodes", nodes.encode())).get(b"_error_description", b"").decode()

    def map(self, manager: Manager) -> PartitionMap:
        return PartitionMap.decode(join_blob(manager.client.call(codec.GET_MAP, b""), b"map") or b"")

    def test_a_server_moves(self) -> None:
        manager = self.manager()
        self.assertIn(
            "s0.1 does not answer at 10.0.0.5:4777: nobody is there", self.moved(manager, "s0.1=10.0.0.5:4777")
        )
        manager.answering[self.new] = 0, 2
        self.assertIn("s0.2 answers there", self.moved(manager, "s0.1=10.0.0.5:4777"))
        self.assertEqual(self.map(manager).epoch, 1)
        manager.answering[self.new] = 0, 1
        for _ in range(2):  # the second move is a no-op
            self.assertEqual(self.moved(manager, "s0.1=10.0.0.5:4777"), "")
            self.assertEqual(self.map(manager).epoch, 2)
            self.assertEqual(self.map(manager).replicas[0], [SETTINGS.servers[0], self.new, SETTINGS.servers[2]])
        self.assertEqual(manager.register(0, 1)[b"epoch"], b"2")

    def test_servers_that_swap_addresses_move_together(self) -> None:
        manager = self.manager()
        one, other, *_ = SETTINGS.servers
        manager.answering |= {one: (0, 1), other: (0, 0)}
        self.assertIn("s0.0 and s0.1 cannot both be at 127.0.0.1:3778", self.moved(manager, "s0.0=127.0.0.1:3778"))
        self.assertEqual(self.moved(manager, "s0.0=127.0.0.1:3778, s0.1=127.0.0.1:3777"), "")
        self.assertEqual(self.map(manager).replicas[0][:2], [other, one])

    def test_a_manager_moves(self) -> None:
        manager = self.manager()
        hello = codec.integer(b"version", codec.PROTOCOL_VERSION)
        self.assertEqual(codec.take_managers(manager.client.call(codec.HELLO, hello)), [])
        manager.answering[self.new] = MANAGERS, 1
        self.assertEqual(self.moved(manager, "m.1=10.0.0.5:4777"), "")
        self.assertEqual(codec.take_managers(manager.client.call(codec.HELLO, hello)), [self.new])

    def test_invalid_moves_are_rejected(self) -> None:
        manager = self.manager()
        for nodes, line in (
            ("s0=10.0.0.5:1", "s0 has 3 replicas: name one of them, such as s0.1"),
            ("s7.0=10.0.0.5:1", "this cluster has no such node"),
            ("m.5=10.0.0.5:1", "this cluster has no such node"),
            ("x=10.0.0.5:1", "'x' is not a node; write s0, s0.1, m or m.1"),
            ("s0.1=10.0.0.5:1,s0.1=10.0.0.6:1", "a node is named twice"),
            ("s0.1", "'' is not an address; write HOST:PORT, such as 127.0.0.1:3777"),
        ):
            self.assertEqual(self.moved(manager, nodes), line)

    def restarted(self) -> Manager:
        """Return a cluster restarted with new addresses for all machines, which the managers have in --servers."""
        manager = self.manager()
        elsewhere = tuple(("10.0.0.5", port) for _, port in SETTINGS.servers)
        context = attrs.evolve(manager.handlers.context, settings=attrs.evolve(SETTINGS, servers=elsewhere))
        manager.handlers = manager.factory.handlers = Handlers(context)
        manager.answering = {address: (at // 3, at % 3) for at, address in enumerate(elsewhere)}
        return manager

    def test_the_map_follows_new_addresses_in_servers(self) -> None:
        manager = self.restarted()
        manager.register_all(0, 1)
        self.assertEqual({host for group in self.map(manager).replicas for host, _ in group}, {"10.0.0.5"})
        self.assertEqual(manager.fsm.epoch, 7)
        manager.register_all(0, 1)
        self.assertEqual(manager.fsm.epoch, 7)

    def test_wrong_or_outdated_server_addresses_in_the_options_move_no_server(self) -> None:
        manager = self.restarted()
        manager.answering |= {address: place for place, address in manager.fsm.addresses.items()}
        manager.register_all(0, 1)  # the servers respond at both addresses
        manager.answering = {address: place for place, address in manager.fsm.addresses.items()}
        manager.register_all(0, 1)
        self.assertEqual(manager.fsm.epoch, 1)

    def test_an_unreachable_leader_learns_which_replicas_are_reachable(self) -> None:
        manager = self.manager()
        self.assertNotIn(b"missed", manager.register(0, 1, leads=True))
        del manager.answering[SETTINGS.servers[1]]
        self.assertNotIn(b"missed", manager.register(0, 1))
        box = manager.register(0, 1, leads=True)
        self.assertEqual((box[b"missed"], box[b"found"]), (b"127.0.0.1:3778", b"0,2"))
        manager.answering.clear()
        self.assertEqual(manager.register(0, 1, leads=True).keys() & {b"missed", b"found"}, {b"missed"})
        manager.answering[SETTINGS.servers[1]] = SLOW
        self.assertNotIn(b"missed", manager.register(0, 1, leads=True), "a slow node counts as reachable")


class ProbeTest(SynchronousTestCase):
    def test_a_slow_node_is_not_mistaken_for_a_dead_one(self) -> None:
        reactor = MemoryReactorClock()
        manager = ManagerNode(
            Setup(MANAGERS, None, 3666), FakeProcess(reactor), SETTINGS, joins=None, observer=None, ca=None
        )
        for error in (TimeoutError(), ConnectionRefusedError()):
            answer = manager.probe(SETTINGS.servers[0])
            reactor.tcpClients[-1][2].clientConnectionFailed(None, Failure(error))
            reactor.advance(0)
            self.assertNotEqual(self.successResultOf(answer), SLOW)
        answer = manager.probe(SETTINGS.servers[0])
        protocol: Any = reactor.tcpClients[-1][2].buildProtocol(None)
        protocol.makeConnection(StringTransport())
        reactor.advance(0)
        self.assertNoResult(answer)
        reactor.pump([PROBE_SECONDS_MAX, 0.1])
        protocol.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(self.successResultOf(answer), SLOW)
        self.assertEqual(reactor.getDelayedCalls(), [])


class SendIntroduceTest(SynchronousTestCase):
    def test_a_client_port_in_peers_is_diagnosed(self) -> None:
        reactor = MemoryNetwork()
        peers = {1: ("127.0.0.1", 3667), 2: ("127.0.0.1", 3668)}
        manager = ManagerNode(
            Setup(MANAGERS, 0, 3666, 3606, peers), FakeProcess(reactor), SETTINGS, joins=None, observer=None, ca=None
        )
        reactor.listenTCP(3667, starting_manager(reactor, b"m.1"))
        asked = manager._send_introduce(1, IntroduceRequest(ME, PORTS, 0, SETTINGS))
        pump = reactor.connect_once()
        assert pump is not None
        pump.flush()
        error = self.failureResultOf(asked, MadKVError).value
        self.assertEqual(str(error), "127.0.0.1:3667 is not the p2p port of a manager; see --peers")


class OtherRequestsTest(SynchronousTestCase):
    def call(self, manager: Manager, command: bytes, fields: bytes = b"") -> tuple[bytes, str]:
        box = manager.client.call(command, fields)
        return box.get(b"_error_code", b""), box.get(b"_error_description", b"").decode()

    def replace(self, manager: Manager, node: str) -> tuple[bytes, str]:
        return self.call(manager, codec.REPLACE_DISK, field(b"node", node.encode(errors="surrogateescape")))

    def test_hello_identifies_the_manager_and_checks_the_protocol_version(self) -> None:
        manager = Manager()
        hello = codec.integer(b"version", codec.PROTOCOL_VERSION)
        box = manager.client.call(codec.HELLO, hello)
        self.assertEqual((box[b"node"], box[b"boot"], box[b"role"], box[b"cluster"]), (b"m.0", b"", b"manager", b""))
        manager.found()
        cluster = manager.client.call(codec.HELLO, hello)[b"cluster"]
        self.assertEqual(cluster.decode(), cluster_id(MANAGERS_OF_THREE))
        code, _ = self.call(manager, codec.HELLO, codec.integer(b"version", 99))
        self.assertEqual(code, b"VERSION_MISMATCH")

    def test_the_map_is_served_once_all_servers_register(self) -> None:
        manager = Manager()
        self.assertEqual(
            self.call(manager, codec.GET_MAP), (b"BUSY", "the managers are about to bootstrap the cluster")
        )
        manager.found()
        manager.register_all(0)
        manager.register(1, 1)
        self.assertEqual(
            self.call(manager, codec.GET_MAP),
            (b"BUSY", "waiting for s1.0, s1.2 (4 of 6 registered): a cluster's first start needs all servers"),
        )
        manager.register_all(1)
        box = manager.client.call(codec.GET_MAP)
        found = PartitionMap.decode(join_blob(box, b"map") or b"")
        self.assertEqual(found, manager.fsm.partition_map())
        self.assertEqual(found.replicas[1][2], ("127.0.0.1", 3782))

    def test_requests_are_busy_during_bootstrap(self) -> None:
        manager = Manager()
        manager.client = Client(starting_manager(Clock()))
        for command, fields in (
            (codec.GET_MAP, b""),
            (codec.REGISTER, register_fields(SETTINGS, 0, 0)),
            (codec.REPLACE_DISK, field(b"node", b"s0.1")),
        ):
            self.assertEqual(self.call(manager, command, fields), (b"BUSY", "this manager is waiting for the others"))

    def test_disks_of_a_group_are_replaced_one_at_a_time(self) -> None:
        manager = Manager().found()
        manager.register_all(0)
        self.assertEqual(self.replace(manager, "s0.1"), (b"", ""))
        self.assertEqual(
            self.replace(manager, "s0.2"),
            (b"REFUSED", "replace one disk of a group at a time: s0.1 has no new disk yet"),
        )
        self.assertNotIn(b"_error", manager.register(0, 1, disk=b"x" * 16))
        self.assertTrue(manager.fsm.slots[0, 1].is_catching_up)
        self.assertNotIn(b"_error", manager.register(0, 1, disk=b"x" * 16, has_vote="True"))
        self.assertFalse(manager.fsm.slots[0, 1].is_catching_up)
        self.assertEqual(self.replace(manager, "m.2"), (b"", ""))

    def test_with_tls_some_requests_require_an_operator(self) -> None:
        lines: list[str] = []
        manager = Manager().found()
        manager.register_all(0, 1)
        self.patch(manager.factory.refusals, "emit", lambda what, line: lines.append(f"{what}: {line}"))

        async def transfer(replica: int) -> int:
            return 7

        manager.factory.admin = SimpleNamespace(transfer_leader=transfer, raise_level=transfer, status=dict)
        is_vacant = dict.fromkeys(manager.fsm.slots, False)
        for names, shown in (
            (["madkv://client/alice"], "client alice"),
            (["madkv://client/operator"], "client operator"),
            (["madkv://server/s0.1"], "server s0.1"),
            (["madkv://manager/m.0", "madkv://client/bob"], "client bob and manager m.0"),
        ):
            other: Any = Client(manager.factory, *names)  # type: ignore[arg-type]
            for command, name, fields in (
                (codec.REPLACE_DISK, "ReplaceDisk", field(b"node", b"s0.1")),
                (codec.TRANSFER_LEADER, "TransferLeader", codec.integer(b"replica", 1)),
                (codec.RAISE_LEVEL, "RaiseLevel", codec.integer(b"level", 2)),
            ):
                box = other.call(command, fields)
                line = f"{name} is for operators: the certificate belongs to {shown}. "
                line += "Run it on a machine of the store, or with an operator's certificate from `madkv certificates`"
                self.assertEqual((box[b"_error_code"], box[b"_error_description"].decode()), (b"REFUSED", line))
                self.assertIn(f"{line}: refused a request from ", lines.pop())
            for command in (codec.STATUS, codec.GET_MAP):
                self.assertNotIn(b"_error", other.call(command))
        self.assertEqual(lines, [])
        self.assertEqual({place: slot.is_vacant for place, slot in manager.fsm.slots.items()}, is_vacant)
        operator: Any = Client(manager.factory, "madkv://operator/alice")  # type: ignore[arg-type]
        self.assertEqual(operator.call(codec.TRANSFER_LEADER, codec.integer(b"replica", 1))[b"term"], b"7")
        self.assertEqual(operator.call(codec.RAISE_LEVEL, codec.integer(b"level", 2))[b"level"], b"7")
        self.assertNotIn(b"_error", operator.call(codec.REPLACE_DISK, field(b"node", b"s0.1")))
        self.assertTrue(manager.fsm.slots[0, 1].is_vacant)

    def test_invalid_node_names_are_rejected(self) -> None:
        manager = Manager().found()
        for node, code in (("x", b"INVALID_ARGUMENT"), ("\udcff", b"INVALID_ARGUMENT"), ("s7.0", b"REFUSED")):
            self.assertEqual(self.replace(manager, node)[0], code)
        for node in ("s0", "m"):
            self.assertEqual(
                self.replace(manager, node),
                (b"INVALID_ARGUMENT", f"{node} has 3 replicas: name one of them, such as {node}.1"),
            )
        self.assertEqual(
            self.call(manager, codec.REPLACE_DISK), (b"INVALID_ARGUMENT", "the argument 'node' is missing")
        )

    def test_status_reports_the_node_and_its_term(self) -> None:
        box = Manager().client.call(codec.STATUS)
        facts = json.loads(join_blob(box, b"status") or b"")
        self.assertEqual((facts["node"], facts["term"]), ("m.0", 1))

    def test_unknown_commands_and_non_requests_are_rejected(self) -> None:
        manager = Manager()
        for command in (b"StartTLS", b"Get", codec.INTRODUCE):
            self.assertEqual(self.call(manager, command)[0], b"UNHANDLED")
        manager.client.protocol.dataReceived(field(b"x", b"y") + b"\0\0")
        self.assertTrue(manager.client.transport.disconnecting)


class FollowerReplica:
    """A replica that is not the leader."""

    def propose(self, operation: Operation, answered: Callback) -> None:
        answered(NotLeader("this replica does not lead its group; leader: 2", 2))

    def read(self, key: bytes, released: Callable[[Any], None]) -> None:
        released(NotLeader("this replica does not lead its group; leader: 2", 2))


class SilentReplica:
    """A replica that withholds its responses until the test releases them."""

    def __init__(self) -> None:
        self.waiting: list[Callable[[Any], None]] = []

    def propose(self, operation: Operation, answered: Callback) -> None:
        self.waiting.append(answered)

    def read(self, key: bytes, released: Callable[[Any], None]) -> None:
        self.waiting.append(released)


class BrokenReplica(FollowerReplica):
    def read(self, key: bytes, released: Callable[[Any], None]) -> None:
        raise RuntimeError("the replica is broken")


class OtherReplicasTest(SynchronousTestCase):
    def manager(self, replica: Any) -> Manager:
        manager = Manager().found()
        manager.register_all(0, 1)
        manager.factory.handlers = manager.handlers_on(replica)
        return manager

    def test_a_follower_redirects_to_the_leader(self) -> None:
        manager = self.manager(FollowerReplica())
        for box in (
            manager.register(0, 1),
            # This includes a request that it would otherwise reject, since its state may be stale.
            manager.register(0, 1, disk=b"x" * 16),
            manager.client.call(codec.REPLACE_DISK, field(b"node", b"s0.1")),
        ):
            self.assertEqual((box[b"_error_code"], box[b"leader"]), (b"NOT_LEADER", b"2"))
        self.assertIn(b"map", manager.client.call(codec.GET_MAP))

    def test_a_failure_affects_only_its_own_request(self) -> None:
        manager = self.manager(BrokenReplica())
        self.assertEqual(manager.register(0, 1)[b"_error_code"], b"INTERNAL_ERROR")
        self.assertEqual(len(self.flushLoggedErrors(RuntimeError)), 1)
        self.assertIn(b"map", manager.client.call(codec.GET_MAP))

    @pytest.mark.gate
    def test_requests_in_flight_are_bounded(self) -> None:
        replica = SilentReplica()
        manager = self.manager(replica)
        fields = register_fields(SETTINGS, 0, 1)
        for _ in range(CALLS_PER_CONNECTION_MAX + 5):
            manager.client.send(codec.REGISTER, fields)
        self.assertEqual(len(replica.waiting), CALLS_PER_CONNECTION_MAX)
        self.assertEqual(manager.client.transport.producerState, "paused")
        for released in list(replica.waiting):
            released(None)
        self.assertEqual(manager.client.transport.producerState, "producing")
        self.assertEqual(len(manager.client.answers()), CALLS_PER_CONNECTION_MAX)

    def test_responding_to_a_disconnected_client_is_harmless(self) -> None:
        replica = SilentReplica()
        manager = self.manager(replica)
        manager.client.send(codec.REGISTER, register_fields(SETTINGS, 0, 1))
        manager.client.protocol.connectionLost()
        self.assertEqual(manager.factory.connections, {})
        replica.waiting[0](None)


class IntroduceTest(SynchronousTestCase):
    """A running manager's responses to a manager with an empty directory."""

    def introduce(self, manager: Manager, member: Member, **other: Any) -> IntroduceResponse | MadKVError:
        registrar, settings = other.get("registrar", manager.handlers.registrar), other.get("settings", SETTINGS)
        claim = IntroduceRequest(member, other.get("ports", PORTS), 0, settings)
        done: Deferred[IntroduceResponse] = Deferred.fromCoroutine(registrar.introduce(claim))
        results: list[Any] = []
        done.addBoth(results.append)
        (result,) = results
        if isinstance(result, IntroduceResponse):
            return result
        error = result.value
        assert isinstance(error, MadKVError), result
        return error

    def assert_accepted(self, answer: IntroduceResponse | MadKVError) -> None:
        self.assertEqual(answer, IntroduceResponse(ME, Configuration(frozenset()), MANAGERS_OF_THREE))

    def test_a_member_of_the_first_configuration_is_accepted(self) -> None:
        """The member was down when the others decided. This also works before BootstrapCluster is applied."""
        manager = Manager()
        self.assert_accepted(self.introduce(manager, Member(2, b"o" * 16)))
        self.assert_accepted(self.introduce(manager.found(), Member(2, b"o" * 16)))

    def test_another_disk_is_rejected_without_a_vacancy(self) -> None:
        manager = Manager()
        empty = Member(2, b"x" * 16)
        self.assertEqual(str(self.introduce(manager, empty)), "m.0 is about to bootstrap the cluster")
        refusal = self.introduce(manager.found(), empty)
        self.assertEqual(
            (getattr(refusal, "code", None), str(refusal)),
            (
                b"REFUSED",
                "m.2 is registered on another disk. Start it on its original directory. "
                "If that disk is permanently lost: "
                "`madkv replace-disk m.2 --managers …`, then restart this process",
            ),
        )

    def test_another_disk_fills_a_vacancy(self) -> None:
        manager = Manager().found()
        manager.client.call(codec.REPLACE_DISK, field(b"node", b"m.2"))
        follower = manager.handlers_on(FollowerReplica()).registrar
        empty = Member(2, b"x" * 16)
        self.assertIsInstance(self.introduce(manager, empty, registrar=follower), NotLeader)
        self.assertIn("retired", str(self.introduce(manager, Member(2, b"o" * 16))))
        self.assert_accepted(self.introduce(manager, empty))
        self.assertTrue(manager.fsm.slots[MANAGERS, 2].is_catching_up)
        # From now on any manager accepts its retries.
        self.assert_accepted(self.introduce(manager, empty, registrar=follower))
        self.assertIsNone(manager.apply(FillManager(2, b"x" * 16, has_vote=True)))
        self.assert_accepted(self.introduce(manager, empty, registrar=follower))

    def test_conflicting_options_are_rejected(self) -> None:
        manager = Manager().found()
        member = Member(2, b"o" * 16)
        for other, line in (
            ({"ports": (*PORTS, 4, 5)}, "m.2 has --peers for 5 managers, m.0 for 3"),
            ({"settings": ALONE}, "m.2 was started with --server-rf 1, not 3 as on m.0"),
        ):
            self.assertEqual(str(self.introduce(manager, member, **other)), line)
        elsewhere = attrs.evolve(SETTINGS, servers=tuple(("10.0.0.5", port) for _, port in SETTINGS.servers))
        for moved in ({"ports": (1, 9, 3)}, {"settings": elsewhere}):
            self.assert_accepted(self.introduce(manager, member, **moved))
        self.assertEqual(
            str(self.introduce(manager, Member(7, b"o" * 16))), "m.7 is not one of 3 managers: numbers start at 0"
        )
