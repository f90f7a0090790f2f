"""Address changes: one node at a time under load, and all nodes together while the cluster is down."""

import sys
import threading
import time
from pathlib import Path

import attrs
import pytest

from madkv.client.blocking import BlockingClient
from madkv.model.node_id import NodeId
from madkv.model.topology import Topology
from madkv.operate.admin import move, transfer_to
from madkv.operate.admin_client import AdminClient
from madkv.system.ports import free_ports
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow

LISTS = ("managers", "manager_p2ps", "servers", "server_p2ps")
HOST = "127.0.0.2" if sys.platform == "linux" else "127.0.0.1"
SLOWEST_SECONDS_MAX = 10.0
"""Normally about one second; the margin is for a loaded host."""


class Counting:
    """A client thread that increments one key. It is given the managers' addresses only once."""

    def __init__(self, managers: str) -> None:
        self._managers = managers
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._count)
        self.count = 0
        self.slowest_seconds = 0.0
        self.fault: object = None

    def __enter__(self) -> "Counting":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _count(self) -> None:
        try:
            with BlockingClient(managers=self._managers) as store:
                store.put(b"count", b"0")
                while not self._is_over.wait(0.002):
                    began = time.monotonic()
                    before = store.swap(b"count", b"%d" % (self.count + 1))
                    self.slowest_seconds = max(self.slowest_seconds, time.monotonic() - began)
                    assert before == b"%d" % self.count
                    self.count += 1
        except BaseException as error:
            self.fault = error


class FirstArguments(Cluster):
    """A cluster whose nodes keep their original arguments, except for their own ports."""

    first: Topology | None = None

    def start(self, node: NodeId) -> None:
        now = self.shape
        if self.first is not None:
            lists = {}
            for name in LISTS:
                before, after = getattr(self.first, name), getattr(now, name)
                own = now.addresses(node)
                lists[name] = tuple(new if new in own else old for old, new in zip(before, after, strict=True))
            self.shape = attrs.evolve(self.first, **lists)
        super().start(node)
        self.shape = now


def elsewhere(cluster: Cluster, *nodes: NodeId) -> None:
    """Assign new addresses for these nodes' next starts."""
    shape = cluster.shape
    lists = {name: list(getattr(shape, name)) for name in LISTS}
    for node, port, p2p_port in zip(nodes, *[iter(free_ports(2 * len(nodes)))] * 2, strict=True):
        kind, place = ("manager", node.replica) if node.partition is None else ("server", shape.nodes("s0").index(node))
        lists[f"{kind}s"][place], lists[f"{kind}_p2ps"][place] = f"{HOST}:{port}", f"{HOST}:{p2p_port}"
    cluster.shape = attrs.evolve(shape, **{name: tuple(addresses) for name, addresses in lists.items()})


def move_while_clients_work(cluster: Cluster, name: str) -> None:
    node = cluster.shape.node(name)
    assert cluster.terminate(node)
    elsewhere(cluster, node)
    cluster.start(node)
    cluster.wait_until(
        lambda: (cluster.statuses([node])[node] or {}).get("leader") is not None, f"{name} at its new place"
    )
    if node.partition is not None:
        # Clients do not know the node's new address yet, so it must step down.
        transfer_to(node, AdminClient(cluster.address))
        cluster.wait_until(lambda: cluster.leader(node.group) not in (None, node), f"another leader than {name}")
    assert move([f"{name}={cluster.shape.address(node)}"], cluster.address) == 0


def test_nodes_move_to_new_addresses_without_losing_writes(tmp_path: Path) -> None:
    with FirstArguments.local(tmp_path, partitions=1, rf=3, managers=3) as cluster:
        cluster.first = cluster.shape
        with Counting(cluster.address) as client:
            for name in ("s0.1", "m.0", "s0.2", "m.1"):
                move_while_clients_work(cluster, name)
            lead = cluster.shape.node("s0.1")
            transfer_to(lead, AdminClient(cluster.address))
            reached = client.count + 10
            cluster.wait_until(
                lambda: client.count > reached or client.fault is not None, "the client at a moved leader"
            )
        assert client.fault is None
        assert client.slowest_seconds < SLOWEST_SECONDS_MAX
        assert cluster.fallen() == []

        for name in ("s0.0", "m.2"):
            move_while_clients_work(cluster, name)
        assert cluster.stop()
        servers = cluster.shape.nodes("s0")
        for server in servers:
            cluster.start(server)
        cluster.wait_until(lambda: cluster.leader("s0") is not None, "servers that find each other without managers")
        cluster.start_all()
        cluster.wait_until_serving()
        with BlockingClient(managers=cluster.address) as store:
            assert store.get(b"count") == b"%d" % client.count

        assert cluster.stop()
        cluster.first = None
        elsewhere(cluster, *cluster.shape.nodes())
        cluster.start_all()
        cluster.wait_until_serving()
        with BlockingClient(managers=cluster.address) as store:
            assert store.get(b"count") == b"%d" % client.count
        assert cluster.fallen() == []
