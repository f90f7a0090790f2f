"""A single-machine store grows to three machines under load, and survives losing the first."""

import secrets
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from shutil import rmtree
from threading import Event, Semaphore, Thread

import pytest

from madkv.client.blocking import BlockingClient
from tests.processes import (
    Process,
    StoreProcess,
    madkv,
    madkv_command,
    madkv_refusal,
    status,
    wait_until_it_survives,
)
from tools.harness.cluster import Cluster
from tools.linearizability.checker import Verdict, check
from tools.linearizability.history import Operation

pytestmark = pytest.mark.slow

CALL_SECONDS_MAX = 10.0
POLL_SECONDS = 0.01
KEYS = [b"key%05d" % number for number in range(5)]


class Caller(Thread):
    """A client that knows only the first machine, makes sequential calls, and records the responses."""

    def __init__(self, number: int, address: str, over: Event) -> None:
        super().__init__(daemon=True)
        self.number, self.address, self.over = number, address, over
        self.history: list[Operation] = []
        self.answers = Semaphore(0)
        self.start()

    def run(self) -> None:
        with BlockingClient(self.address) as client:
            while not self.over.wait(POLL_SECONDS):  # leave CPU time for starting machines
                self.call(client, len(self.history))
                self.answers.release()

    def call(self, client: BlockingClient, count: int) -> None:
        key, value = secrets.choice(KEYS), b"%d.%d" % (self.number, count)
        began = time.monotonic_ns()
        if count % 2:
            result, kind = client.get(key), "GET"
        else:
            result, kind = client.swap(key, value), "SWAP"
        ended = time.monotonic_ns()
        self.history.append(Operation(self.number, kind, key, None if count % 2 else value, began, ended, result))


def test_machines_restart_with_and_without_their_disks(tmp_path: Path) -> None:
    with ExitStack() as stack:

        def start(number: int, *words: str) -> StoreProcess:
            return stack.enter_context(StoreProcess(tmp_path / str(number), *words))

        first = start(0)
        machines = [first, *(start(number, "--join", first.address) for number in (1, 2))]
        with BlockingClient(first.address) as client:
            client.put(b"k", b"v")
        wait_until_it_survives(first.address)
        for machine in machines:
            machine.signal(signal.SIGKILL)
            machine.wait()
        # The machines restart without an address argument, and find each other.
        with ThreadPoolExecutor() as pool:
            again = list(pool.map(start, range(3)))
        assert [machine.address for machine in again] == [machine.address for machine in machines]
        wait_until_it_survives(first.address)
        # One machine loses its disk.
        again[0].signal(signal.SIGKILL)
        again[0].wait()
        rmtree(tmp_path / "0")
        managers = again[1].address
        ends = time.monotonic() + CALL_SECONDS_MAX
        while "has no leader" in (found := status(managers)):
            assert time.monotonic() < ends, found
        words = "start", first.address, "--dir", tmp_path / "0", "--join", managers
        assert f"`madkv remove {first.address} " in madkv_refusal(1, *words)
        assert madkv("remove", first.address, "--managers", managers).returncode == 0
        stack.enter_context(Process(madkv_command(*words))).wait_for("joined cluster")
        wait_until_it_survives(managers)
        with BlockingClient(first.address) as client:
            assert client.get(b"k") == b"v"


@pytest.mark.gate
def test_one_machine_grows_to_three_and_the_first_is_killed(tmp_path: Path) -> None:
    """Every client learns of the new machines, even one that only scans once and one that is idle."""
    over = Event()
    with (
        StoreProcess(tmp_path / "0") as first,
        BlockingClient(first.address, timeout=30) as quiet,
        BlockingClient(first.address, timeout=30) as idle,
    ):
        quiet.put(b"k", b"v")
        assert idle.get(b"k") == b"v"
        callers = [Caller(number, first.address, over) for number in range(4)]
        try:
            with (
                StoreProcess(tmp_path / "1", "--join", first.address) as second,
                StoreProcess(tmp_path / "2", "--join", second.address) as third,
            ):
                assert first.cluster == second.cluster == third.cluster
                wait_until_it_survives(second.address)
                assert quiet.scan(b"k", b"k\0") == [(b"k", b"v")]
                first.signal(signal.SIGKILL)
                first.wait()
                assert quiet.get(b"k") == b"v"
                assert idle.swap(b"k", b"w") == b"v"
                for caller in callers:
                    caller.answers = Semaphore(0)
                    for _ in range(50):
                        assert caller.answers.acquire(timeout=CALL_SECONDS_MAX), status(third.address)
                over.set()
                for caller in callers:
                    caller.join()
        finally:
            over.set()
    history = [operation for caller in callers for operation in caller.history]
    finding = check(history)
    assert finding.verdict is Verdict.OK, finding.why


def test_a_machine_replaces_the_original_daemons(tmp_path: Path) -> None:
    """The machine reuses number 0 but did not bootstrap the cluster, and must remember that across a restart."""
    with Cluster.local(tmp_path / "cluster", 1, 3, 3) as cluster:
        nodes = [cluster.shape.node(name) for name in ("m.0", "s0.0")]
        cluster.kill(*nodes)
        cluster.wait_until(lambda: all(map(cluster.leader, ("m", "s0"))), "new leaders")
        for node in nodes:
            done = madkv("replace-disk", node, "--managers", cluster.address)
            assert done.returncode == 0, done.stderr
        with StoreProcess(tmp_path / "0", "--join", cluster.address) as machine:
            assert (tmp_path / "0" / "m.0").exists()
            assert machine.stop() == 0
        with StoreProcess(tmp_path / "0") as again:
            wait_until_it_survives(again.address)


@pytest.mark.parametrize("p2p", [False, True], ids=["one port", "a port for peers"])
def test_daemons_discover_machines_that_joined_while_they_were_down(
    p2p: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The remaining daemons' logs and options list only the original daemons, the rest of which are gone."""
    monkeypatch.setattr(Cluster, "p2p", p2p)
    with Cluster.local(tmp_path / "cluster", 1, 3, 3) as cluster:
        off = [node for node in cluster.shape.nodes() if node.replica == 0]
        cluster.kill(*off)
        join = "--join", cluster.address
        with StoreProcess(tmp_path / "3", *join) as third, StoreProcess(tmp_path / "4", *join) as fourth:
            cluster.wait_until(lambda: "survives the loss of 1 " in status(third.address), "five votes", 60)
            cluster.stop()
        for node in off:
            cluster.start(node)
        again = [Process(madkv_command("start", "--dir", tmp_path / name)) for name in "34"]
        with again[0], again[1], BlockingClient(fourth.address, timeout=30) as client:
            assert client.put(b"k", b"v") is False
            managers = f"{cluster.address},{third.address}"  # the address of m.0 was never registered
            cluster.wait_until(lambda: "survives no loss" in status(managers), "a leader of the managers", 30)


def test_a_restarted_server_finds_the_managers_after_all_were_replaced(tmp_path: Path) -> None:
    with Cluster.local(tmp_path / "cluster", 1, 3, 3) as cluster, ExitStack() as stack:
        node = cluster.shape.node
        cluster.kill(node("s0.1"))
        third, _ = (stack.enter_context(StoreProcess(tmp_path / name, "--join", cluster.address)) for name in "34")
        cluster.wait_until(lambda: "catching up" not in (now := status(third.address)) and "loss of 1 " in now, "votes")
        cluster.terminate(node("m.0"), node("s0.0"))
        for name in ("m.0", "s0.0"):
            words = "replace-disk", name, "--managers", cluster.address
            cluster.wait_until(lambda words=words: madkv(*words).returncode == 0, "a leader without it")
        stack.enter_context(StoreProcess(tmp_path / "0", "--join", cluster.address))
        cluster.wait_until(lambda: "catching up" not in (now := status(third.address)) and "loss of 1 " in now, "votes")
        cluster.terminate(node("m.1"), node("m.2"))
        log = cluster.log(node("s0.1"))
        log.write_text("")
        cluster.start(node("s0.1"))
        cluster.wait_until(lambda: "registered at" in log.read_text(), "its registration", 60)
