"""A distributed scheduler: run each job on one of several machines when it is due.

Start this program on every machine. The elected leader runs the jobs; if it dies, another takes over within seconds.
The store records when each job is next due, so the new leader catches up on missed runs or skips them, as the job
specifies. Runs are at-most-once: one whose leader dies is not repeated.
"""

import subprocess
import sys
import time

from madkv import BlockingClient

JOBS = [
    # name, interval in seconds, whether to catch up on missed runs, command
    ("count", 1, True, "echo count"),
    ("report", 1, False, "echo report"),
]


def begin(txn, lock, name, seconds, catches_up):
    """Return the time of the due run and schedule the next one. Return None if the job is not due."""
    key = b"schedule/" + name.encode()
    now = int(time.time())
    due = int(txn.get(key) or now)
    if due > now:
        return None
    txn.check(lock)
    if not catches_up:
        due = now - (now - due) % seconds
    txn.put(key, b"%d" % (due + seconds))
    return due


def run_jobs(lock):
    while lock.is_held:
        for name, seconds, catches_up, command in JOBS:
            due = store.transact(begin, lock, name, seconds, catches_up)
            if due is not None:
                subprocess.run(command, shell=True, check=False, stdout=sys.stderr)
                print(name, due, flush=True)
        time.sleep(0.1)


with BlockingClient("127.0.0.1:3777") as store:
    store.lead(b"schedule/leader", run_jobs, seconds=3)
