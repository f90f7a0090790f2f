"""Whole clusters of real processes, of both shapes: started, ended, killed, restarted, given new disks, under load."""

import asyncio
import os
import random
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from madkv.addresses import parse_address
from madkv.client.aio import AsyncClient
from madkv.client.blocking import BlockingClient
from madkv.limits import TRANSFER_LAG_ENTRIES_MAX
from madkv.topology import NodeId
from madkv.wire import codec
from tests.e2e.clusters import command, refusal
from tests.processes import free_address, madkv
from tools.harness.cluster import Cluster

PLACES = ("0", "M", "Zebra", "usertable_user7", "z")
"""Of all partitions."""
ENDS = (b"0-swapped", b"z-swapped")
"""One of the first partition and one of the last."""
STRANDS = 20
PAUSE_SECONDS = 0.02
ASKERS = 10
END_SECONDS_MAX = 60.0
LEADER_TRANSFER_SECONDS_MAX = 0.5
GO_ON_SECONDS_MAX = 60.0


class Worker:
    """A client on a thread that swaps keys of its own, where each answer must be what it wrote before.

    It pauses between calls: nodes that start beside it need the processor.
    """

    def __init__(self, managers: str) -> None:
        name = os.urandom(4).hex()
        self.longest = 0.0
        """Of all calls since this was last set to 0, in seconds."""
        self.calls = 0
        self._wrong: list[str] = []
        self._written: dict[bytes, bytes | None] = {f"{place}-{name}".encode(): None for place in PLACES}
        self._over = threading.Event()
        self._reader, self._abandon = os.pipe()
        self._client = BlockingClient(managers=managers, abandon_fd=self._abandon)
        self._thread = threading.Thread(target=self._work, name="worker")

    def _work(self) -> None:
        try:
            with self._client:
                while not self._over.is_set():
                    for key in self._written:
                        self._swap(key)
                        self._over.wait(PAUSE_SECONDS)
        except Exception as error:
            self._wrong.append(repr(error))

    def _swap(self, key: bytes) -> None:
        value, began = b"%d" % self.calls, time.monotonic()
        found = self._client.swap(key, value)
        self.longest = max(self.longest, time.monotonic() - began)
        self.calls += 1
        assert found == self._written[key], (key, found, self._written[key])
        self._written[key] = value

    def goes_on(self) -> None:
        """Wait until it has an answer from everywhere to calls that it has made since now."""
        enough, deadline = self.calls + 2 * len(PLACES), time.monotonic() + GO_ON_SECONDS_MAX
        while self.calls < enough:
            assert not self._wrong, self._wrong
            assert time.monotonic() < deadline, "no call is answered"
            time.sleep(0.01)  # between two looks; the deadline is above

    def __enter__(self) -> "Worker":
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._over.set()
        if kind is not None:
            os.close(self._reader)  # nobody may be there to answer it any more
        self._thread.join()
        if kind is None:
            os.close(self._reader)
            assert not self._wrong, self._wrong
        os.close(self._abandon)


def p2(root: Path) -> Cluster:
    return Cluster.local(root, partitions=3, rf=None)


def p3(root: Path) -> Cluster:
    return Cluster.local(root, partitions=2, rf=3, managers=3)


@contextmanager
def started(cluster: Cluster, order: Sequence[NodeId]) -> Iterator[Cluster]:
    """Nodes started in this order, and a client before them all."""
    try:
        with Worker(cluster.address) as worker:
            for number, node in enumerate(order):
                cluster.start(node)
                if number == len(order) // 2:
                    cluster.wait_until(lambda: any(cluster.statuses(order[:1]).values()), "the first node")
            cluster.wait_until_serving()
            worker.goes_on()
        yield cluster
    finally:
        in_order = cluster.stop()
    assert in_order


@pytest.fixture(scope="module", params=[p2, p3])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Started in an unusual order: the replicated one with its servers first, the other at random."""
    cluster = request.param(tmp_path_factory.mktemp("cluster"))
    nodes = cluster.shape.nodes()
    with started(cluster, nodes[::-1] if request.param is p3 else random.Random(5).sample(nodes, len(nodes))):
        yield cluster


replicated = pytest.mark.parametrize("cluster", [p3], indirect=True)


@pytest.fixture
def worker(cluster: Cluster) -> Iterator[Worker]:
    with Worker(cluster.address) as worker:
        worker.goes_on()
        yield worker
        worker.goes_on()


def end_in_order(cluster: Cluster, *nodes: NodeId, meanwhile: Callable[[], None] = lambda: None) -> None:
    """SIGTERM: all of them end with status 0, also when none is there for another."""
    daemons = [cluster.process(node) for node in nodes]
    for daemon in daemons:
        daemon.send_signal(signal.SIGTERM)
    meanwhile()
    statuses = [daemon.wait(END_SECONDS_MAX) for daemon in daemons]
    cluster.kill(*nodes)  # forgets those that have ended, too
    assert statuses == [0] * len(nodes)
    assert not [node for node in nodes if "the shutdown" in cluster.log(node).read_text()]


def stands_still(worker: Worker) -> bool:
    """Whether it gets no answer for a while that is longer than most calls."""
    made = worker.calls
    time.sleep(0.3)  # that nothing happens can only be seen by waiting; a caller looks until it is so
    return worker.calls == made


# --- Both shapes ------------------------------------------------------------------------------------------------------


@pytest.mark.full
def test_everything_ends_in_order_and_starts_again(cluster: Cluster, worker: Worker) -> None:
    end_in_order(cluster, *cluster.shape.nodes())
    cluster.start_all()
    worker.goes_on()


@pytest.mark.parametrize("cluster", [p2], indirect=True)
def test_questions_to_a_server_that_ends_leave_no_traceback(cluster: Cluster) -> None:
    node = cluster.shape.nodes("s0")[0]
    host, port = parse_address(cluster.shape.address(node))
    asked = threading.Barrier(ASKERS + 1)

    def ask_on() -> None:
        with suppress(OSError), socket.create_connection((host, port)) as connection:
            asked.wait()
            alive = True
            while alive:
                connection.sendall(8 * codec.request(1, codec.STATUS, b""))
                alive = bool(connection.recv(1 << 20))

    askers = [threading.Thread(target=ask_on) for _ in range(ASKERS)]
    for asker in askers:
        asker.start()
    asked.wait()
    end_in_order(cluster, node)
    for asker in askers:
        asker.join()
    assert "Traceback" not in cluster.log(node).read_text()
    cluster.start(node)
    cluster.wait_until_serving()


def test_everything_is_killed_under_load(cluster: Cluster, worker: Worker) -> None:
    with Worker(cluster.address) as another:
        another.goes_on()
        cluster.kill(*cluster.shape.nodes())
        cluster.start_all()
        another.goes_on()


@pytest.mark.full
def test_servers_serve_without_managers(cluster: Cluster, worker: Worker) -> None:
    managers, servers = cluster.shape.nodes("m"), [node for node in cluster.shape.nodes() if node.group != "m"]
    cluster.kill(*managers)
    worker.goes_on()
    cluster.kill(*servers)
    for server in servers:
        cluster.start(server)
    worker.goes_on()
    # They wait for managers, and end all the same.
    end_in_order(cluster, *servers)
    cluster.start_all()
    cluster.wait_until_serving()


def test_one_manager_comes_back(cluster: Cluster, worker: Worker) -> None:
    manager = cluster.shape.nodes("m")[0]
    end_in_order(cluster, manager)
    worker.goes_on()
    cluster.start(manager)
    cluster.wait_until_caught_up(manager)
    with Worker(cluster.address) as newcomer:
        newcomer.goes_on()


def test_it_ends_before_its_group_has_begun(tmp_path: Path) -> None:
    """A manager that waits for other managers, and a server that waits for a manager."""
    cluster = p3(tmp_path)
    nodes = [cluster.shape.node(name) for name in ("m.0", "s0.0")]
    for node in nodes:
        cluster.start(node)
    cluster.wait_until(lambda: all(cluster.statuses(nodes).values()), "both nodes")
    end_in_order(cluster, *nodes)


# --- With replicas ----------------------------------------------------------------------------------------------------


@pytest.mark.alone
@replicated
def test_a_leader_that_is_asked_to_end_hands_over(cluster: Cluster) -> None:
    with Worker(cluster.address) as worker:
        for group in ("s0", "s1", "m"):
            leader = cluster.leader(group)
            assert leader is not None
            worker.goes_on()
            worker.longest = 0.0
            end_in_order(cluster, leader, meanwhile=worker.goes_on)
            worker.goes_on()
            assert worker.longest < LEADER_TRANSFER_SECONDS_MAX
            cluster.start(leader)
            cluster.wait_until_caught_up(leader)


@replicated
def test_it_ends_when_its_peers_are_dead(cluster: Cluster) -> None:
    """A leader that cannot hand over, with a call that it cannot answer."""
    leader = cluster.leader("s0")
    assert leader is not None
    followers = [node for node in cluster.shape.nodes("s0") if node != leader]
    with Worker(cluster.address) as worker:
        worker.goes_on()
        cluster.kill(*followers)
        cluster.wait_until(lambda: stands_still(worker), "a call that waits")
        end_in_order(cluster, leader)
        cluster.start_all()
        worker.goes_on()


def replace_disk(cluster: Cluster, node: NodeId) -> str:
    """Run `madkv replace-disk`; what it complains of."""
    return madkv("replace-disk", node, "--managers", cluster.address).stderr


@replicated
@pytest.mark.parametrize("name", ["s0.1", pytest.param("m.1", marks=pytest.mark.full)])
def test_a_lost_disk(cluster: Cluster, name: str) -> None:
    """A blank one is refused until the old one is given up, and no other disk may be lost until it has caught up."""
    node = cluster.shape.node(name)
    other = next(each for each in cluster.shape.nodes(node.group) if each != node)
    with Worker(cluster.address) as worker:
        worker.goes_on()
        cluster.kill(node)
        cluster.wipe(node)
        said = refusal(command(cluster, name, cluster.directory(node)))
        assert said.startswith(f"{node} is registered on another disk. If that disk is lost for good: ")
        cluster.wait_until(lambda: replace_disk(cluster, node) == "", "a leader that gives the disk up")
        assert f"group {node.group} needs {other}: " in replace_disk(cluster, other)
        cluster.start(node)
        cluster.wait_until_caught_up(node)
        worker.goes_on()
        if node.partition is not None:
            said = f"{node} has caught up, and has a vote on its new disk"
            cluster.wait_until(lambda: said in cluster.log(node).read_text(), "the line that operators wait for")
        assert f"{node} is running on its disk" in replace_disk(cluster, node)
        # It counts: with it and one other there is a majority.
        cluster.kill(other)
        worker.goes_on()
        cluster.wait_until(lambda: cluster.leader(node.group) is not None, "a leader")
        cluster.start(other)
        cluster.wait_until_caught_up(other)


# --- `madkv transfer-leader` ------------------------------------------------------------------------------------------


def transfer(*words: str) -> tuple[int, str, str]:
    done = madkv("transfer-leader", *words)
    return done.returncode, done.stdout.removesuffix("\n"), done.stderr.removesuffix("\n")


@replicated
@pytest.mark.parametrize("group", ["s0", "m"])
def test_each_replica_in_turn(cluster: Cluster, group: str) -> None:
    """It leads when the command has ended, and the others know."""
    with BlockingClient(managers=cluster.address) as client:
        client.put(b"key", b"value")
        for node in cluster.shape.nodes(group):
            status, said, complaint = transfer(str(node), "--managers", cluster.address)
            assert (status, complaint) == (0, "")
            assert cluster.leader(group) == node
            assert said == f"{node} leads group {group} in term {(cluster.statuses([node])[node] or {})['term']}"
            assert client.put(b"key", b"value") is True
    last = cluster.shape.nodes(group)[-1]
    assert transfer(str(last), "--managers", cluster.address) == (0, said, ""), "it leads already"


@replicated
def test_a_number_in_a_group(cluster: Cluster) -> None:
    assert transfer("1", "--group", "s0", "--managers", cluster.address)[0] == 0
    assert cluster.leader("s0") == cluster.shape.node("s0.1")
    assert transfer("s0.0", "--group", "s0", "--managers", cluster.address)[0] == 0


@replicated
def test_who_cannot_lead(cluster: Cluster) -> None:
    nobody = free_address()
    managers = ("--managers", cluster.address)
    for words, expected, why in (
        (("s0.7", *managers), 1, "group s0 has no replica 7: its replicas are 0, 1, 2"),
        (("s3.0", *managers), 1, "there is no group s3"),
        (("s3", *managers), 1, "there is no group s3"),
        (("s0", *managers), 2, "s0 has 3 replicas: name one of them, such as s0.1"),
        (("m", *managers), 2, "m has 3 replicas: name one of them, such as m.1"),
        (("x", *managers), 2, "'x' is not a node; write s0, s0.1, m or m.1"),
        (("s0.1", "--group", "s1", *managers), 2, "s0.1 belongs to group s0, not s1"),
        (("1", "--group", "s0.1", *managers), 2, "--group s0.1: a group is m, s0, s1 and so on"),
        (("s0.1", "--managers", nobody), 2, f"no manager answers at {nobody}"),
        (
            ("m.1", "--managers", "nonsense"),
            2,
            "managers: 'nonsense' is not an address; write HOST:PORT, such as 127.0.0.1:3777",
        ),
    ):
        assert transfer(*words) == (expected, "", f"madkv transfer-leader: {why}")


async def write_entries(cluster: Cluster, count: int) -> None:
    async with AsyncClient(managers=cluster.address) as client:
        for number in range(count):  # one after another: writes that are made together share an entry
            await client.put(b"0", b"%d" % number)


@replicated
def test_one_that_is_behind_or_silent(cluster: Cluster) -> None:
    """Nothing changes by that: who leads goes on."""
    leader = cluster.leader("s0")
    assert leader is not None
    slow = next(node for node in cluster.shape.nodes("s0") if node != leader)
    cluster.wait_until_caught_up(slow)
    cluster.pause(slow)
    try:
        status, _, complaint = transfer(str(slow), "--managers", cluster.address)
        assert status == 1
        assert "does not respond to its leader" in complaint or "has not taken over in time" in complaint
        asyncio.run(write_entries(cluster, TRANSFER_LAG_ENTRIES_MAX + 50))
        status, _, complaint = transfer(str(slow), "--managers", cluster.address)
        assert status == 1 and complaint.endswith("entries behind: wait until it has caught up"), complaint
        assert cluster.leader("s0") == leader
    finally:
        cluster.resume(slow)
    cluster.wait_until_caught_up(slow)
    assert transfer(str(slow), "--managers", cluster.address)[0] == 0


# --- The asyncio client -----------------------------------------------------------------------------------------------


class Swaps:
    """Calls in flight on a few keys, each value written once: what was found tells whether each took effect once."""

    def __init__(self, store: AsyncClient) -> None:
        self._store = store
        self._found: dict[bytes, list[bytes | None]] = {place: [] for place in ENDS}
        self._written: dict[bytes, list[bytes | None]] = {place: [None] for place in ENDS}
        self._over = False
        self._tasks = [asyncio.create_task(self._strand(place, n)) for place in ENDS for n in range(STRANDS)]

    async def _strand(self, place: bytes, number: int) -> None:
        count = 0
        while not self._over:
            value = b"%d.%d" % (number, count)
            count += 1
            self._written[place].append(value)
            self._found[place].append(await self._store.swap(place, value))

    async def go_on(self) -> None:
        """Wait until calls that were made since now have been answered in each partition."""
        enough = {place: len(found) + 2 * STRANDS for place, found in self._found.items()}
        async with asyncio.timeout(GO_ON_SECONDS_MAX):
            while any(len(self._found[place]) < enough[place] for place in ENDS):
                failed = [task for task in self._tasks if task.done()]
                assert not failed, failed
                await asyncio.sleep(0.01)  # between two looks; the deadline is above

    async def end(self) -> None:
        """Each value that was written was found by exactly one later Swap, but for the one that is there."""
        self._over = True
        await asyncio.gather(*self._tasks)
        for place in ENDS:
            found = [*self._found[place], await self._store.get(place)]
            assert sorted(found, key=str) == sorted(self._written[place], key=str)


@replicated
def test_swaps_form_a_chain_through_killed_leaders(cluster: Cluster) -> None:
    async def main() -> None:
        async with AsyncClient(managers=cluster.address) as store:
            swaps = Swaps(store)
            await swaps.go_on()
            for group in ("s0", "s1"):
                leader = await asyncio.to_thread(cluster.leader, group)
                assert leader is not None
                await asyncio.to_thread(cluster.kill, leader)
                await swaps.go_on()
                await asyncio.to_thread(cluster.start, leader)
                await asyncio.to_thread(cluster.wait_until_caught_up, leader)
                await swaps.go_on()
            await swaps.end()

    asyncio.run(main())


def test_a_program_that_starts_before_its_cluster(tmp_path: Path) -> None:
    """And is told in one line what it waits for."""
    cluster = Cluster.local(tmp_path, partitions=1, rf=1)
    notices: list[str] = []

    async def main() -> None:
        async with AsyncClient(managers=cluster.address, notice=notices.append) as store:
            swaps = asyncio.gather(*(store.swap(place, b"1") for place in ENDS))
            while not notices:
                await asyncio.sleep(0.01)  # between two looks
            await asyncio.to_thread(cluster.start_all)
            async with asyncio.timeout(GO_ON_SECONDS_MAX):
                assert await swaps == [None] * len(ENDS)

    try:
        asyncio.run(main())
    finally:
        cluster.stop()
    assert notices[0].startswith(f"waiting for the manager at {cluster.address}: ")
