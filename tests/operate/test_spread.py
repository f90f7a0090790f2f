"""`madkv split` and `madkv copies` on real processes, and the operator's other commands afterwards."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from madkv import BlockingClient
from tests.operate.spread_store import PAIRS, pairs_at, run, servers_in
from tests.processes import Process, StoreProcess, madkv, madkv_command, patient_queries, wait_until_it_survives
from tests.waiting import wait_until
from tools.harness.ports import free_port_range

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def patient() -> Iterator[None]:
    with patient_queries():
        yield


def facts(address: str) -> dict:
    return json.loads(madkv("status", "--json", "--address", address).stdout)


def fill(address: str) -> None:
    with BlockingClient(address) as client:
        client.put_many(PAIRS)


@pytest.mark.gate
def test_one_machine_is_split_only_after_confirmation(tmp_path: Path) -> None:
    with StoreProcess(tmp_path / "store") as store:
        fill(store.address)
        assert run(store.address, "split").endswith("to split it there: madkv split w\n")
        unconfirmed = madkv("split", "w", "--address", store.address)
        assert unconfirmed.returncode == 1 and "add --yes" in unconfirmed.stderr
        assert "cannot be undone" in unconfirmed.stdout and "AMP scripts" in unconfirmed.stdout
        assert servers_in(tmp_path / "store") == ["s0.0"]

        with BlockingClient(store.address) as client, client.lock("web/lock") as lock:
            client.put("web/session", "1", seconds=3600)
            assert "s1 owns the keys from w on" in run(store.address, "split", "w", "--yes")
            assert "s1 owns the keys from w on" in run(store.address, "split", "w"), "a repetition is harmless"
            assert lock.is_held and client.get("web/lock") is not None
            assert 3000 < client.seconds_left("web/session") <= 3600
            client.delete("web/session")
        run(store.address, "backup", tmp_path / "backup")
    assert madkv("check", tmp_path / "store").returncode == madkv("compact", tmp_path / "store").returncode == 0
    with StoreProcess(tmp_path / "store") as store, StoreProcess(tmp_path / "restored") as restored:
        run(restored.address, "restore", tmp_path / "backup")
        assert pairs_at(store.address) == pairs_at(restored.address) == PAIRS


def test_a_split_waits_for_a_lease_on_both_sides_and_can_be_cancelled(tmp_path: Path) -> None:
    with StoreProcess(tmp_path) as store, BlockingClient(store.address) as client:
        command = madkv_command("split", "w", "--yes", "--address", store.address)
        with client.lease(60) as lease:
            lease.put("jobs/worker", "1")
            lease.put("web/worker", "1")
            with Process(command) as split:
                split.wait_for("waiting: one lease holds both")
                assert run(store.address, "split", "--cancel") == "the split is cancelled\n"
                assert split.wait() == 1 and "cancelled" in split.output
            wait_until(lambda: servers_in(tmp_path) == ["s0.0"], lambda: servers_in(tmp_path), poll_seconds=0.2)
            with Process(command) as interrupted:
                interrupted.wait_for("waiting: one lease holds both")
        wait_until(lambda: len(facts(store.address)["partitions"]) == 2, lambda: facts(store.address), poll_seconds=0.2)
        assert pairs_at(store.address) == {}


def test_a_blocking_lease_gets_keys_on_the_other_side_before_its_next_renewal(tmp_path: Path) -> None:
    with StoreProcess(tmp_path) as machine, ExitStack() as stack:
        attempts = []
        for number, (home, key) in enumerate([("a", "z"), ("z", "a")] * 2):
            client = stack.enter_context(BlockingClient(machine.address))
            lease = stack.enter_context(client.lease(3600))
            lease.put(f"{home}/home{number}", "")
            attempts.append((client, lease, f"{key}/other{number}"))
        run(machine.address, "split", "m", "--yes")
        for _, lease, key in attempts[:2]:
            lease.put(key, "")
        for client, lease, key in attempts[2:]:
            client.transact(lambda txn, lease=lease, key=key: txn.put(key, "", lease=lease))
        assert client.count() == 8 and all(lease.is_held for _, lease, _ in attempts)


def test_a_store_with_a_port_per_partition_gets_one_more_child(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port_range(4)}"
    command = madkv_command("start", address, "--dir", tmp_path, "--splits", "k")
    with Process(command) as store:
        store.wait_for("serving on")
        fill(address)
        assert "one more port" in run(address, "split", "web/1", "--yes")
        assert pairs_at(address) == PAIRS
    with StoreProcess(tmp_path) as restarted:
        assert "each partition P on port" in restarted.output
        assert servers_in(tmp_path) == ["s0.0", "s1.0", "s2.0"] and pairs_at(address) == PAIRS


def test_four_machines_share_the_copies_and_one_cannot_go_on_alone(tmp_path: Path) -> None:
    with ExitStack() as stack:
        first = stack.enter_context(StoreProcess(tmp_path / "0"))
        fill(first.address)
        run(first.address, "split", "w", "--yes")
        machines = [first, *(stack.enter_context(StoreProcess(tmp_path / n, "--join", first.address)) for n in "123")]
        wait_until_it_survives(first.address)
        os.kill(machines[3].pid, signal.SIGSTOP)
        refused = madkv("copies", "3", "--yes", "--address", first.address)
        os.kill(machines[3].pid, signal.SIGCONT)
        assert refused.returncode == 1 and f"{machines[3].address} does not respond" in refused.stderr, refused
        assert run(first.address, "copies", "3", "--yes").endswith("each partition has 3 copies\n")

        def counts() -> list[int]:
            return sorted(len(servers_in(tmp_path / str(number))) for number in range(4))

        wait_until(lambda: counts() == [1, 1, 2, 2], counts, poll_seconds=0.2)
        assert run(first.address, "compare").count("have the same 300 intact pairs") == 2
        moved = madkv("move", f"m.1={machines[1].address}", "--address", first.address)
        assert moved.returncode == 1 and "its new address" in moved.stderr, moved

        partial = next(number for number in range(4) if len(servers_in(tmp_path / str(number))) == 1)
    alone = madkv("start", "--dir", tmp_path / str(partial), "--alone")
    assert alone.returncode == 1 and "backup" in alone.stderr, alone


def test_a_lost_machine_is_removed_although_no_other_can_take_its_replica(tmp_path: Path) -> None:
    with ExitStack() as stack:
        first = stack.enter_context(StoreProcess(tmp_path / "0"))
        machines = [first, *(stack.enter_context(StoreProcess(tmp_path / n, "--join", first.address)) for n in "123")]
        wait_until_it_survives(first.address)
        fill(first.address)
        run(first.address, "copies", "3", "--yes")

        def holders() -> list[int]:
            return [number for number in range(4) if servers_in(tmp_path / str(number))]

        wait_until(lambda: len(holders()) == 3, holders, poll_seconds=0.2)
        (spare,), lost = {1, 2, 3} - set(holders()), holders()[-1]
        machines[spare].stop()
        machines[lost].stop()
        assert "is removed" in run(first.address, "remove", machines[lost].address)
        stack.enter_context(StoreProcess(tmp_path / str(spare)))
        wait_until(lambda: spare in holders(), holders, poll_seconds=0.2)
        wait_until_it_survives(first.address)
        assert pairs_at(first.address) == PAIRS


@pytest.mark.gate
def test_a_transaction_finds_a_moved_key_that_it_only_writes(tmp_path: Path) -> None:
    attempts = []

    def function(txn):
        attempts.append(None)
        assert len(attempts) < 20, "the client does not fetch the new map"
        txn.put("a", (txn.get("a") or b"") + b".")
        txn.put("z", "1")

    with StoreProcess(tmp_path) as store, BlockingClient(store.address) as client:
        client.transact(function)
        assert madkv("split", "m", "--yes", "--address", store.address).returncode == 0
        client.transact(function)
        assert client.scan() == [(b"a", b".."), (b"z", b"1")]
