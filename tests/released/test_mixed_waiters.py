"""Clients of the release and of this version contend for a lock and for permits, while they and the leaders die.

MADKV_CONTENTION_SECONDS sets the duration.
"""

import os
import random
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial

import pytest

from madkv import BlockingClient
from tests import SEED
from tests.processes import Process
from tests.waiting import wait_until
from tools.harness import released
from tools.harness.machines import Machines

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("git_history")]

SECONDS = float(os.environ.get("MADKV_CONTENTION_SECONDS", "15"))
TTL_SECONDS = 4
LIMITS = {"lock": 1, "permits": 2}
CONTENDER = f"""import contextlib, os, sys, time
from madkv import BlockingClient, LockLost

address, name, version, path = sys.argv[1:]
log = os.open(path, os.O_WRONLY | os.O_APPEND)
with BlockingClient(address, notice=len) as store:
    while True:
        options = dict(seconds={TTL_SECONDS}, value=str(os.getpid()))
        guard = store.lock(name, **options) if name == "lock" else store.semaphore(name, 2, **options)
        with contextlib.suppress(LockLost), guard:
            os.write(log, f"enter {{name}} {{os.getpid()}} {{guard.token}} {{version}}\\n".encode())
            time.sleep(0.05)  # long enough for an overlap to show
            os.write(log, f"leave {{name}} {{os.getpid()}}\\n".encode())
        time.sleep(0.2)  # Old clients take no ticket, so they need moments in which nobody waits for the lock.
"""


def check_turns(lines):
    """Assert that there were never too many holders, and that the lock's tokens rose. Return the number of turns."""
    holders, dead, last_token, turns = {name: set() for name in LIMITS}, set(), 0, Counter()
    for what, name, pid, *details in map(str.split, lines):
        if what == "enter" and pid not in dead:
            holders[name].add(pid)
            assert len(holders[name]) <= LIMITS[name]
            turns[name, details[1]] += 1
            if name == "lock":
                assert int(details[0]) > last_token
                last_token = int(details[0])
        else:
            holders[name].discard(pid)
            dead.update([pid] if what == "kill" else [])
    return turns


def check_order(history):
    """Assert that no ticket was served before one that was already waiting when its lease was granted."""
    ahead_of, served = {}, 0
    for changes in history:
        if changes[0].is_start:
            ahead_of = {}
            continue
        is_taken = any(key == b"lock" and value for key, value in changes)
        for key, value in changes:
            if key != b"lock" and value is not None:
                ahead_of[key] = {other for other in ahead_of if other < key}
            elif key in ahead_of:
                ahead = ahead_of.pop(key)
                assert not is_taken or not ahead & ahead_of.keys()
                served += is_taken
    return served


def test_holders_never_overlap_and_new_waiters_are_served_in_order(tmp_path):
    def start(name, version):
        code = f"exec({CONTENDER!r})"
        command = released.python(installed, code) if version == "old" else [sys.executable, "-c", code]
        return stack.enter_context(Process([*command, machines.address, name, version, str(log)]))

    def kill(number):
        with log.open("a") as file:
            file.write(f"kill {roles[number][0]} {contenders[number].pid}\n")
        contenders[number].signal(signal.SIGKILL)
        contenders[number] = start(*roles[number])

    def kill_holder():
        holder = store.lock_holder("lock")
        pids = [each.pid for each in contenders]
        kill(pids.index(int(holder[1])) if holder and int(holder[1]) in pids else 0)

    def kill_leader():
        machine = machines.wait_for(lambda: machines.leader("s0"), "a leader")
        machines.kill(machine)
        machines.start(machine)
        machines.wait_until_serving()

    def turns():
        return check_turns(log.read_text().splitlines())

    def all_had_turns(before):
        history.extend(iter(partial(watch.poll, 0.01), None))  # A restarted machine forgets its changes.
        since = turns() - before
        return all(since[role] >= 3 for role in roles)

    history = []
    rng, log = random.Random(SEED), tmp_path / "turns"
    log.touch()
    installed = released.shared(released.NEWEST)
    roles = [(name, version) for name in LIMITS for version in ("old", "old", "new", "new", "new")]
    with Machines(tmp_path / "store", 3) as machines, BlockingClient(machines.address) as store, ExitStack() as stack:
        machines.grow(3)
        watch = store.watch(prefix="lock").together()
        contenders = [start(*role) for role in roles]
        faults, end = 0, time.monotonic() + SECONDS
        while time.monotonic() < end:
            for fault in kill_holder, lambda: kill(rng.randrange(len(roles))), kill_leader:
                wait_until(partial(all_had_turns, turns()), poll_seconds=0.3)
                fault()
                faults += 1
        for each in contenders:
            each.signal(signal.SIGKILL)
    served = check_order(history)
    assert served
    print(f"\nseed {SEED}: {faults} faults, {served} tickets served, turns: {dict(turns())}")
