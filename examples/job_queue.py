"""A queue of commands that survives worker failures.

    python examples/job_queue.py add 'echo hello' [SECONDS]
    python examples/job_queue.py work

Any number of workers can run, on any machines. They take jobs in order, each no earlier than SECONDS after it was
added. If a worker dies or its command fails, the job is retried, so commands must be idempotent. After three failures,
a job is moved to `jobs/failed/`.
"""

import subprocess
import sys
import time

from madkv import BlockingClient, LockLost, LockTaken, LockTimedOut

TRIES_MAX = 3


def add(store, command, seconds=0.0):
    number = store.add(b"jobs/last")
    due = 1000 * (time.time() + seconds)
    store.put(b"jobs/waiting/%015d/%012d" % (due, number), b"0 " + command.encode())


def take(store):
    """Return the first due job that no other worker has locked, and its lock."""
    for key, _ in store.pairs(b"jobs/waiting/", b"jobs/waiting/%015d/~" % (1000 * time.time())):
        try:
            return key, store.lock(key.replace(b"waiting", b"locks"), seconds=5, wait=0).acquire()
        except LockTimedOut as error:  # first, because it is also a LockTaken
            print(error, flush=True)  # the store is unreachable, and the job may be free
            break
        except LockTaken:
            pass  # another worker has the job
    return None


def work(store, key, lock):
    number = key.rpartition(b"/")[2]

    def begin(txn):
        """Count this attempt before it starts, because the worker may die."""
        job = txn.get(key)
        if job is None:
            return None  # another worker has just finished it
        tries, _, command = job.partition(b" ")
        if int(tries) == TRIES_MAX:
            txn.delete(key)
            txn.put(b"jobs/failed/" + number, command)
            return None
        txn.put(key, b"%d %b" % (int(tries) + 1, command))
        return command

    def finish(txn):
        if txn.get(lock.name) != lock.entry:
            raise LockLost("another worker has taken over")
        txn.delete(key)

    command = store.transact(begin)
    if command is not None and subprocess.run(command, shell=True, check=False).returncode == 0:
        store.transact(finish)
        print(f"done: {int(number)}", flush=True)


with BlockingClient("127.0.0.1:3777") as store:
    if sys.argv[1] == "add":
        add(store, sys.argv[2], *map(float, sys.argv[3:]))
    while sys.argv[1] == "work":
        job = take(store)
        if job is None:
            time.sleep(0.2)
            continue
        try:
            work(store, *job)
        except LockLost as error:
            print(error, flush=True)
        job[1].release()
