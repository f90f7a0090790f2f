"""The application of the tests. Its URL has no address, so workers and tests both follow MADKV_ADDRESS."""

import os
import signal
import time
from pathlib import Path

from celery import Celery, group, uuid
from celery.exceptions import Reject
from kombu import Exchange, Queue
from kombu.common import Broadcast

import madkv.contrib.celery  # noqa: F401
from madkv import BlockingClient
from madkv.client.io.system import native

URL = "madkv:///shop"
app = Celery("shop", broker=URL, backend=URL, set_as_current=False)
app.conf.update(
    broker_transport_options={
        "lease_seconds": float(os.environ.get("LEASE_SECONDS", "30")),
        "timeout": float(os.environ.get("TIMEOUT", "60")),
        "failures_max": 3,
    },
    task_queues=[
        Queue("celery"),
        Queue("news", Exchange("topics", "topic"), routing_key="news.#"),
        Broadcast("everyone"),
    ],
    task_routes={"routed": {"queue": "news", "routing_key": "news.sport"}},
    worker_disable_prefetch="NO_PREFETCH" in os.environ,
    beat_schedule={"often": {"task": "note", "schedule": 0.2, "args": ["beat"]}},
)
blocking_sleep = native(time, "sleep")


def record(name: str) -> int:
    with BlockingClient() as store:
        return store.add(f"runs/{name}")


@app.task(name="add")
def add(a: int, b: int) -> int:
    return a + b


@app.task(name="total")
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(name="echo")
def echo(value: object) -> object:
    return value


@app.task(name="note")
def note(name: str) -> int:
    return record(name)


@app.task(name="now")
def now() -> float:
    return time.time()


@app.task(name="routed", bind=True)
def routed(self) -> str:
    return self.request.delivery_info["routing_key"]


@app.task(name="fail")
def fail(*_: object, size: int = 1) -> None:
    raise ValueError("x" * size)


@app.task(name="text")
def text(size: int) -> str:
    return "x" * size


@app.task(name="on_error")
def on_error(request, error, traceback, name: str) -> None:
    record(name)


@app.task(name="flaky", bind=True)
def flaky(self) -> int:
    if self.request.retries < 2:
        raise self.retry(countdown=0.05)
    return self.request.retries


@app.task(name="replaced", bind=True)
def replaced(self) -> None:
    raise self.replace(group(add.s(1, 1), add.s(2, 2)) | total.s())


@app.task(name="progress", bind=True)
def progress(self, gate: str) -> str:
    self.update_state(state="STEP", meta=0)
    wait_for_file(gate)
    for step in 1, 2, 3:
        self.update_state(state="STEP", meta=step)
    return "done"


@app.task(name="nightly", bind=True)
def nightly(self, customers: int) -> int:
    """Record a child for each customer, as `delay()` does, and report the progress."""
    for done in range(customers):
        self.add_trail(app.AsyncResult(uuid()))
        if done % 5000 == 0:
            self.update_state(state="STEP", meta=done)
    return customers


@app.task(name="rejected", acks_late=True)
def rejected(name: str) -> None:
    record(name)
    raise Reject(requeue=True)


@app.task(name="announce", bind=True)
def announce(self) -> None:
    self.send_event("task-announced")
    os._exit(0)


@app.task(name="lethal", acks_late=True)
def lethal() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="gated", acks_late=True)
def gated(name: str, gate: str) -> str:
    """Run until a file exists. Under gevent, this blocks all other greenlets."""
    record(name)
    wait_for_file(gate)
    return name


def wait_for_file(path: str) -> None:
    while not Path(path).exists():
        blocking_sleep(0.02)
