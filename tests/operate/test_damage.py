"""Real machines with a flipped bit: `madkv compare`, `madkv status`, and saving the pairs of a sole copy."""

import json
import re
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from madkv import BlockingClient, Rejected
from tests import SEED
from tests.monitor.daemons import get
from tests.operate.damaged import KEY, PAIRS, change_value, data_of, fill, flip_key
from tests.processes import (
    Process,
    StoreProcess,
    free_address,
    madkv,
    madkv_command,
    patient_queries,
    status,
    wait_until_it_survives,
)
from tests.waiting import wait_until
from tools.harness import forking

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("spoil", "kind"), [(flip_key, "damaged"), (change_value, "differs")])
def test_compare_names_the_replica_and_the_store_rebuilds_it(tmp_path, spoil, kind):
    addresses, http = [free_address() for _ in range(3)], free_address()
    peers = ",".join(addresses)
    with patient_queries(), ExitStack() as stack:

        def start(at):
            options = "--peers", peers, *(("--http", http) if at == 2 else ())
            return stack.enter_context(
                Process(madkv_command("start", addresses[at], "--dir", tmp_path / str(at), "--insecure", *options))
            )

        machines = [start(at) for at in range(3)]
        wait_until_it_survives(peers)
        fill(peers, tmp_path / "2")
        done = madkv("compare", "--address", peers)
        assert (done.returncode, done.stdout) == (0, "s0.0, s0.1, s0.2 have the same 20,001 intact pairs\n"), done

        machines[2].stop()
        node = data_of(tmp_path / "2").parent.name
        done = madkv("compare", "--address", peers)
        assert done.returncode == 2 and f"{node} was not compared completely: it does not answer" in done.stdout
        spoil(tmp_path / "2")
        machines[2] = start(2)
        wait_until(lambda: re.search(rf"^{node} +follower", status(peers), re.MULTILINE))
        done = madkv("compare", "--address", peers, "--json")
        (partition,) = json.loads(done.stdout)["partitions"]
        assert (done.returncode, len(partition["equal"]), partition["pairs"]) == (1, 2, 20_001), done
        assert partition["findings"] == [{"kind": kind, "nodes": [node], "start": "stock/10000", "before": "ttl"}]

        wait_until(lambda: f"{node} was rebuilt" in status(peers))
        shown = madkv("status", "--address", peers, "--json").stdout + get(f"http://{http}", "/metrics")[2]
        assert "stock/" not in shown
        assert madkv("compare", "--address", peers).returncode == 0
        if kind == "differs":  # Only a majority says that this copy is wrong, so it is kept.
            kept = re.search(rf"is kept in ({node}/damaged-\w+)", status(peers))[1]
            assert '{"key": "stock/12345", "value": "1"}' in madkv("export", "--salvage", tmp_path / "2" / kept).stdout
        assert madkv("transfer-leader", node, "--address", peers).returncode == 0
        assert madkv("increment", KEY.decode(), "--address", peers).stdout.strip() == "1001"
        assert madkv("backup", tmp_path / "backup", "--address", peers).returncode == 0


@pytest.mark.gate
def test_a_sole_copy_serves_its_intact_pairs_and_they_can_be_saved(tmp_path):
    with patient_queries(), StoreProcess(root := tmp_path / "store") as machine:
        fill(machine.address, root)
    flip_key(root)
    with patient_queries(), StoreProcess(root) as machine, BlockingClient(machine.address, timeout=20) as client:
        with pytest.raises(Rejected, match="is damaged"):
            client.get(KEY)
        assert client.get("stock/00001") == b"1000" and client.add("stock/00002") == 1001
        assert "damaged page or record), and no replica is intact: stop it" in status(machine.address)
        done = madkv("backup", tmp_path / "backup", "--address", machine.address)
        assert done.returncode and "is damaged" in done.stderr
        assert "is in use" in madkv("export", "--salvage", root).stderr
        madkv("increment", KEY.decode(), "--address", machine.address, "--timeout", "1")
        assert machine.wait(30) == 1
    done = madkv("export", "--salvage", root)
    saved = {each["key"].encode(): each for each in map(json.loads, done.stdout.splitlines())}
    assert done.returncode == 1 and "the pairs between stock/12344 and stock/12346 are damaged" in done.stderr
    assert "stock/12345 is left out" in done.stderr
    assert saved.keys() == PAIRS.keys() - {KEY} | {b"ttl"}
    assert saved[b"stock/00002"]["value"] == "1001" and 3500 < saved[b"ttl"]["seconds"] <= 3600


def test_salvage_keeps_the_writes_after_one_whose_old_record_is_damaged(tmp_path):
    with StoreProcess(root := tmp_path / "store") as machine, BlockingClient(machine.address) as client:
        fill(machine.address, root)
        client.put(KEY, "new")
        client.put("later", "v")
        client.close()
        machine.signal(signal.SIGKILL)
    flip_key(root)
    lines = madkv("export", "--salvage", root).stdout.splitlines()
    saved = {each["key"]: each["value"] for each in map(json.loads, lines)}
    assert (saved[KEY.decode()], saved["later"], len(saved)) == ("new", "v", len(PAIRS) + 2)


def test_one_replica_against_one_is_no_majority(tmp_path):
    with patient_queries(), StoreProcess(tmp_path / "0") as first, ExitStack() as stack:
        second = stack.enter_context(StoreProcess(tmp_path / "1", "--join", first.address))
        fill(first.address, tmp_path / "0")
        wait_until(lambda: madkv("compare", "--address", first.address).returncode == 0)
        first.stop()
        change_value(tmp_path / "0")
        stack.enter_context(StoreProcess(tmp_path / "0"))
        wait_until(lambda: "no majority agrees" in madkv("compare", "--address", first.address).stdout)
        assert "damaged" not in status(second.address)


def compare_under_faults(root: Path, comparisons: int) -> Counter[int]:
    """Count the exit statuses of comparisons beside writes, expiring keys, locks, and kills of the leader."""
    addresses, done = [free_address() for _ in range(3)], threading.Event()
    peers = ",".join(addresses)

    def start(at):
        command = madkv_command("start", addresses[at], "--dir", root / str(at), "--insecure", "--peers", peers)
        return stack.enter_context(Process(command))

    def write():
        random = Random(SEED)
        with BlockingClient(peers, notice=lambda line: None) as client, client.lock("lock", 60):
            while not done.is_set():
                keys = random.sample(sorted(PAIRS), 20)
                client.put_many(dict.fromkeys(keys[2:], random.randbytes(20)))
                client.put(keys[0], "v", 0.5)
                client.delete(keys[1])

    def kill():
        while not done.wait(2):
            if leader := re.search(r"^(s0\.\d) +leader", status(peers), re.MULTILINE):
                at = next(at for at in range(3) if (root / str(at) / leader[1]).exists())
                machines[at].end()
                machines[at] = start(at)
                wait_until_it_survives(peers)

    with patient_queries(), ExitStack() as stack, ThreadPoolExecutor() as pool:
        machines = [start(at) for at in range(3)]
        wait_until_it_survives(peers)
        fill(peers, root / "0")
        running = [pool.submit(write), pool.submit(kill)]
        try:
            command = madkv_command("compare", "--address", peers)
            return Counter(forking.run(command, capture_output=True).returncode for _ in range(comparisons))
        finally:
            done.set()
            for each in running:
                each.result()


def test_comparisons_raise_no_false_alarm(tmp_path):
    assert compare_under_faults(tmp_path, 8).keys() <= {0, 2}
