"""A queue of commands that survives worker failures.

    python examples/job_queue.py add 'echo hello' [SECONDS]
    python examples/job_queue.py work

Any number of workers can run, on any machines. They take jobs roughly in order, each no earlier than SECONDS after it
was added. If a worker dies or its command fails, the job is retried, so commands must be idempotent. After three
failures a job is set aside, and `madkv queue jobs failed` lists it.
"""

import subprocess
import sys

from madkv import BlockingClient


def add(store, command, seconds=0.0):
    store.queue("jobs").put(command, delay=seconds)


def work(store):
    with store.queue("jobs", seconds=5, failures_max=3) as jobs:
        while True:
            for job in jobs.take():
                if subprocess.run(job.value, shell=True, check=False).returncode != 0:
                    jobs.retry(job, delay=2**job.failures)
                elif jobs.done(job):
                    print(f"done: {job.id}", flush=True)


with BlockingClient("127.0.0.1:3777") as store:
    if sys.argv[1] == "add":
        add(store, sys.argv[2], *map(float, sys.argv[3:]))
    else:
        work(store)
