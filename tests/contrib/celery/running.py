"""Starts Celery's programs."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tests.processes import Process

WAIT = 60


def celery(*words: str, **variables: str) -> Process:
    command = [sys.executable, "-m", "celery", "-A", "tests.contrib.celery.shop", *words]
    return Process(command, {**os.environ, **variables})


@contextmanager
def worker(name: str, *words: str, pool: str = "threads", slots: int = 1, **variables: str) -> Iterator[Process]:
    """Run a worker, which is ready when the block begins. Without other words, it skips the second of mingling."""
    options = ["-n", f"{name}@test", "-P", pool, "-c", str(slots), "-l", "info", *(words or ["--without-mingle"])]
    with celery("worker", *options, **variables) as process:
        process.wait_for(r"@test ready\.")
        try:
            yield process
        except BaseException:
            print(process.output)
            raise
