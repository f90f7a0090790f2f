"""Three elected controllers miss no change while they and the store's machines are killed and paused.

The faults last for MADKV_CONTROLLER_SECONDS.
"""

import json
import os
import random
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import psutil
import pytest

from madkv import BlockingClient
from tests import SEED
from tests.client.controller import TTL_SECONDS
from tests.processes import Process
from tests.waiting import wait_until
from tools.harness.machines import Machines

pytestmark = pytest.mark.slow

SECONDS = float(os.environ.get("MADKV_CONTROLLER_SECONDS", "30"))
KINDS = "twisted", "twisted", "asyncio"


@pytest.mark.timeout(SECONDS + 600)
def test_the_leader_has_acted_on_the_last_value_of_every_key(tmp_path):
    def start(number):
        words = KINDS[number], machines.address, tmp_path / str(number)
        return stack.enter_context(Process([sys.executable, "-m", "tests.client.controller", *words]))

    def change_jobs(seconds):
        """Most keys are written only once or twice, so that no later write makes up for a lost change."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            number = next(numbers)
            store.put(f"jobs/{number}", "new")
            store.put(f"jobs/{rng.randint(max(0, number - 20), number)}", str(number))
            store.delete(f"jobs/{number - 100}")
            time.sleep(0.1)  # paces the jobs

    def strike(action, victim):
        is_controller = victim == "controller"
        if is_controller:
            chosen = int(Path(leader()[1].decode()).name)
        else:
            chosen = machines.wait_for(lambda: machines.leader("s0"), "a leader")
        processes = [psutil.Process(controllers[chosen].pid)] if is_controller else machines.processes(chosen)
        if action == "pause":
            for process in processes:
                process.send_signal(signal.SIGSTOP)
        elif is_controller:
            controllers[chosen].end()
        else:
            machines.kill(chosen)
        change_jobs(rng.uniform(0.5, 2 * TTL_SECONDS))
        if action == "pause":
            for process in processes:
                process.send_signal(signal.SIGCONT)
        elif is_controller:
            controllers[chosen] = start(chosen)
        else:
            machines.start(chosen)

    def leader():
        return wait_until(lambda: store.lock_holder("leader"))

    def differences():
        """Return what the leader's view lacks, and the keys on whose last value nobody has acted."""
        token, file = leader()
        jobs = {key.decode(): value.decode() for key, value in store.scan(prefix="jobs/")}
        view = json.loads(path.read_text()) if (path := Path(file.decode())).exists() else None
        done = store.get_many([f"done/{key}" for key in jobs])
        undone = [key for key, value in jobs.items() if done[f"done/{key}"] != value.encode()]
        return ["the view"] * (view != [token, jobs]) + undone

    rng, numbers, faults = random.Random(SEED), count(), Counter()
    with Machines(tmp_path / "store", 3) as machines, BlockingClient(machines.address) as store, ExitStack() as stack:
        machines.grow(3)
        controllers = [start(number) for number in range(3)]
        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            fault = rng.choice(["kill", "pause"]), rng.choice(["controller", "machine"])
            wait_until(lambda: machines.survives(1) and machines.leader("s0"), poll_seconds=0.3)
            change_jobs(1)
            strike(*fault)
            faults[fault] += 1
            wait_until(lambda: not differences(), differences, poll_seconds=0.3)
        print(f"\nseed {SEED}: {next(numbers):,} jobs; faults: {dict(faults)}")
        for controller in controllers:
            assert controller.is_running and "Traceback" not in controller.output, controller.output
