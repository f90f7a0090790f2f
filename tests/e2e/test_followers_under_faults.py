"""Two followers handle each change once, while they and the machines are killed, and the store is split and moved.

The faults last for MADKV_FOLLOWER_SECONDS.
"""

import os
import random
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from madkv import BlockingClient
from madkv.system.ports import free_ports
from tests import SEED
from tests.processes import Process
from tests.released.machines import MixedMachines, run, wait_until

pytestmark = pytest.mark.slow

SECONDS = float(os.environ.get("MADKV_FOLLOWER_SECONDS", "30"))


@pytest.mark.timeout(SECONDS + 600)
def test_the_copy_is_exact_and_nothing_is_handled_twice(tmp_path):
    def start_follower():
        command = [sys.executable, "-m", "tests.e2e.follower", ",".join(addresses)]
        return stack.enter_context(Process(command, env=os.environ | {"MADKV_CERTIFICATES": str(tmp_path / "program")}))

    def change_jobs(rng):
        """Most keys are written only a few times, so that no later write makes up for a lost change."""
        number = 0
        while not is_over.wait(0.02):
            number += 1
            store.put(f"jobs/{number % 10}/{number}", "new", rng.choice((None, None, 2)))
            earlier = rng.randint(max(0, number - 200), number)
            key = f"jobs/{earlier % 10}/{earlier}"
            store.delete(key) if number % 2 else store.put(key, str(number))

    def kill_follower():
        followers[at := rng.randrange(2)].end()
        followers[at] = start_follower()

    def kill_leader():
        leaders = [node for node in machines.status()["nodes"] if node.get("role") == "leader"]
        restart(int(rng.choice(leaders)["node"].partition(".")[2]))

    def kill_all():
        restart(*filter(machines.is_running, machines.members))

    def restart(*numbers):
        machines.kill(*numbers)
        machines.launch(numbers, None)

    def split(key):
        run(None, "split", key, "--yes", "--address", machines.managers)
        machines.partitions += 1

    def replace_machine():
        machines.join(addresses[3], None, None)
        run(None, "remove", addresses[2], "--address", machines.managers)
        machines.wait_for_exit(2)
        machines.addresses.remove(addresses[2])

    def differences():
        pairs = dict(store.scan())
        copy = {key.removeprefix(b"copy/"): value for key, value in pairs.items() if key.startswith(b"copy/")}
        return copy.items() ^ {key: value for key, value in pairs.items() if key.startswith(b"jobs/")}.items()

    rng, is_over, faults = random.Random(SEED), threading.Event(), Counter()
    addresses = [f"127.0.0.1:{port}" for port in free_ports(4)]
    with MixedMachines(tmp_path, addresses[:3], tls=True) as machines, ExitStack() as stack:
        machines.create(None)
        secret = machines.invite(None, "copier", "--read", "jobs/", "--write", "copy", "--write", "log/")
        run(None, "certificates", "--join", addresses[0], *secret, "--dir", tmp_path / "program")
        store = stack.enter_context(BlockingClient(addresses))
        followers = [start_follower() for _ in range(2)]
        writing = stack.enter_context(ThreadPoolExecutor(1)).submit(change_jobs, random.Random(SEED))
        stack.callback(is_over.set)
        for change_layout in lambda: split("jobs/3"), lambda: split("jobs/7"), replace_machine, lambda: None:
            end = time.monotonic() + SECONDS / 4
            while time.monotonic() < end:
                (fault := rng.choice((kill_follower, kill_leader, kill_all)))()
                faults[fault.__name__] += 1
                machines.wait_until_healthy()
                time.sleep(rng.uniform(0, 2))  # paces the faults
            change_layout()
            machines.wait_until_healthy()
        is_over.set()
        writing.result()
        wait_until(lambda: not differences(), differences)
        count, log = store.transact(lambda txn: (int(txn.get("copy-count")), txn.scan(prefix="log/")))
    entries = [value for _, value in log]
    print(f"{count:,} changes handled; faults: {dict(faults)}")
    assert count == len(entries)
    assert [at for at, entry in enumerate(entries) if entry == b"0 start"] == [0]
    writes = [entry for entry in entries if not entry.startswith(b"0 ")]
    assert len(writes) == len(set(writes))
