"""A program that leaves jobs and Celery tasks in every state, or that finishes those which it finds.

    PYTHON_OF_A_RELEASE tests/released/jobs.py ADDRESS write
    python tests/released/jobs.py ADDRESS finish

It describes the archive of queued.py, so what it writes must not change.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest import mock

import pytest
from celery import Celery, chord
from celery.contrib.testing.worker import start_worker
from celery.exceptions import Reject, TaskRevokedError

from madkv import BlockingClient
from madkv.contrib.celery import TaskSetAside

WAIT_SECONDS = 120
DELAY = timedelta(days=1)
PAST = datetime(2000, 1, 1, tzinfo=UTC)
FUTURE = datetime(2200, 1, 1, tzinfo=UTC)
BINARY = b"\xff\0\n"


@contextmanager
def producer_clock(now: datetime) -> Iterator[None]:
    """Set the release's wall clock, so that whether a delay has passed does not depend on the day of the test."""
    with (
        mock.patch("madkv.client.queues.stored.StoredQueue.clock", now.timestamp),
        mock.patch("madkv.contrib.celery.messages.time", time=now.timestamp),
    ):
        yield


def write_jobs(store: BlockingClient) -> None:
    with store.queue("jobs", failures_max=1) as queue:
        queue.put(b"set aside")
        queue.retry(*queue.take())
    with store.queue("jobs", seconds=5) as queue:
        queue.put(b"taken", priority=1)
        queue.take()
        queue.put(b"retried", priority=2)
        queue.retry(*queue.take())
        queue.put(BINARY, priority=9)
        queue.put(b"urgent")
        with producer_clock(PAST):
            queue.put(b"due", DELAY, priority=3)
        with producer_clock(FUTURE):
            queue.put(b"delayed", DELAY)
        os._exit(0)  # The worker dies with its job.


def finish_jobs(store: BlockingClient) -> None:
    with store.queue("jobs") as queue:
        assert [(job.value, job.failures) for job in queue.failed()] == [(b"set aside", 1)]
        found = {}
        for _ in range(5):
            [job] = queue.take(wait=WAIT_SECONDS)
            found[job.value] = (job.priority, job.deliveries, job.failures, job.crashes)
            assert queue.done(job)
        assert found.pop(b"taken") == (1, 2, 1, 1)  # It returns whenever its worker's lease expires.
        assert list(found.items()) == [
            (b"urgent", (0, 1, 0, 0)),
            (b"retried", (2, 2, 1, 0)),
            (b"due", (3, 1, 0, 0)),
            (BINARY, (9, 1, 0, 0)),
        ], found
        assert queue.requeue() == 1
        [job] = queue.take(wait=WAIT_SECONDS)
        assert job.value == b"set aside"
        assert queue.done(job)
        assert queue.counts()[:4] == (0, 1, 0, 0)
        assert queue.purge(waiting=True) == 1
    assert store.count(prefix="jobs/body/") == 0


def application(address: str, is_repaired: bool) -> Any:
    """Return the Celery application. Its task `fragile` is rejected until it is repaired."""
    url = f"madkv://{address}/shop"
    app = Celery(broker=url, backend=url)
    app.conf.task_acks_late = True
    app.conf.broker_transport_options = {"failures_max": 1, "timeout": WAIT_SECONDS}
    app.conf.result_backend_transport_options = {"timeout": WAIT_SECONDS}

    @app.task(name="double")
    def double(value: Any) -> Any:
        return value * 2

    @app.task(name="fragile")
    def fragile() -> int:
        if not is_repaired:
            raise Reject(requeue=True)
        return 9

    return app


def worker(app: Any, *queues: str) -> Any:
    return start_worker(app, queues=queues, perform_ping_check=False, shutdown_timeout=WAIT_SECONDS)


def write_tasks(app: Any) -> None:
    double = app.tasks["double"]
    with worker(app, "celery"):
        # This worker leaves the middle part of the chord.
        chord([double.s(1), double.s(2).set(queue="later"), double.s(3)])(double.s().set(task_id="chord"))
        (app.tasks["fragile"].s().set(task_id="set-aside") | double.s().set(task_id="resumed")).delay()
        app.backend.mark_as_failure("failed", TypeError("text"))  # A traceback would put local paths into the archive.
        double.apply_async([4], task_id="succeeded")
        results = [app.AsyncResult(name) for name in ("succeeded", "failed", "set-aside")]
        for result in results:
            result.get(WAIT_SECONDS, propagate=False)
        app.GroupResult("group", results).save()
    double.apply_async([5], task_id="pending", priority=5)
    (double.s(3) | double.s().set(task_id="chain")).delay()
    with producer_clock(PAST):
        for name in ("due", "revoked", "revocable"):
            double.apply_async([7], task_id=name, eta=PAST + DELAY)
    with producer_clock(FUTURE):
        double.apply_async([8], task_id="delayed", eta=FUTURE + DELAY)
    app.control.revoke("revoked")


def finish_tasks(app: Any, store: BlockingClient) -> None:
    succeeded, failed, set_aside = app.GroupResult.restore("group").results
    assert succeeded.result == 8
    assert isinstance(failed.result, TypeError)
    assert isinstance(set_aside.result, TaskSetAside)
    assert sum(b"/parts/" in key for key in store.keys(prefix="celery/shop/chords/")) == 2
    queue = store.queue("celery/shop/queues/celery")
    assert queue.counts()[:4] == (5, 1, 0, 1), queue.counts()
    app.AsyncResult("resumed").forget()  # It has failed with its predecessor.
    assert queue.requeue() == 1
    app.control.revoke("revocable")
    expected = {"pending": 10, "chain": 12, "due": 14, "resumed": 18, "chord": [2, 4, 6, 2, 4, 6]}
    with worker(app, "celery", "later"):
        for name, value in expected.items():
            assert app.AsyncResult(name).get(WAIT_SECONDS) == value, name
        for name in ("revoked", "revocable"):
            with pytest.raises(TaskRevokedError):
                app.AsyncResult(name).get(WAIT_SECONDS)
    assert app.AsyncResult("delayed").state == "PENDING"
    assert queue.counts().delayed == 1
    assert store.count(prefix="celery/shop/chords/") == 0


def main(address: str, action: str) -> None:
    with BlockingClient(address) as store, application(address, is_repaired=action == "finish") as app:
        if action == "write":
            write_tasks(app)
            write_jobs(store)
        else:
            finish_tasks(app, store)
            finish_jobs(store)


if __name__ == "__main__":
    main(*sys.argv[1:])
