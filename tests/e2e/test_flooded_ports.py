"""A flood of client connections does not stop replicas from connecting to each other on the shared port."""

import selectors
import signal
import socket
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from madkv.client.blocking import BlockingClient
from madkv.limits import CONNECTIONS_MIN, FILES_RESERVED
from madkv.model.addresses import parse_address
from madkv.model.node_id import NodeId
from madkv.wire import codec
from tests.processes import StoreProcess, wait_until_it_survives, with_files
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow

HELLO = codec.request(1, codec.HELLO, codec.hello_fields())
FILES = FILES_RESERVED + CONNECTIONS_MIN


class SmallCluster(Cluster):
    """A cluster with one port per node and the lowest possible connection limit."""

    p2p = False

    def program(self, node: NodeId) -> list[str]:
        return with_files(FILES, super().program(node))


@contextmanager
def flooded(addresses: Sequence[str]) -> Iterator[None]:
    """Saturate each address with connections, and keep opening more."""
    held = selectors.DefaultSelector()
    is_full, is_over = threading.Event(), threading.Event()

    def open_more() -> None:
        full, count = set(), 0
        while not is_over.is_set():
            for address in addresses:
                try:
                    connection = socket.create_connection(parse_address(address), 1)
                    held.register(connection, selectors.EVENT_READ, address)
                    count += 1
                    if count % 2:
                        connection.sendall(HELLO)
                except OSError:
                    pass  # the node was killed, or closed the connection immediately
            for key, _ in held.select(0.001):
                if is_closed(key.fileobj):
                    held.unregister(key.fileobj)
                    key.fileobj.close()
                    full.add(key.data)
            if len(full) == len(addresses):
                is_full.set()
        for key in list(held.get_map().values()):
            key.fileobj.close()
        held.close()

    flood = threading.Thread(target=open_more)
    flood.start()
    try:
        assert is_full.wait(60)
        yield
    finally:
        is_over.set()
        flood.join()


def is_closed(connection: socket.socket) -> bool:
    try:
        return not connection.recv(4096)
    except OSError:
        return True


def test_replicas_reconnect_while_their_ports_are_flooded(tmp_path: Path) -> None:
    with SmallCluster.local(tmp_path, partitions=1, rf=3) as cluster:
        again, *others = cluster.shape.nodes("s0")
        with flooded(cluster.shape.servers):
            cluster.kill(again)
            said = {other: cluster.log(other).stat().st_size for other in others}
            cluster.start(again)
            for other in others:
                cluster.wait_until(
                    lambda other=other: f"connected to {again} " in cluster.log(other).read_text()[said[other] :],
                    f"{other} to find {again}",
                )
                cluster.wait_until(
                    lambda other=other: cluster.log(again).read_text().count(f"connected to {other} ") > 1,
                    f"{again} to find {other}",
                )
        cluster.wait_until_caught_up(again)


def test_joined_machines_reconnect_while_their_ports_are_flooded(tmp_path: Path) -> None:
    """Two of three machines are killed and one restarts. The store recovers only if it can connect to the third."""
    with ExitStack() as stack:

        def start(number: int, *words: str) -> StoreProcess:
            return stack.enter_context(StoreProcess(tmp_path / str(number), *words, files=FILES))

        first = start(0)
        machines = [first, *(start(number, "--join", first.address) for number in (1, 2))]
        addresses = [machine.address for machine in machines]
        wait_until_it_survives(first.address)
        with flooded(addresses):
            for machine in machines[:2]:
                machine.signal(signal.SIGKILL)
                machine.wait()
            start(0)
            with BlockingClient(",".join(addresses)) as client:
                assert client.put(b"k", b"v") is False
