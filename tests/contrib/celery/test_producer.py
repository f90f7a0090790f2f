"""What needs no worker: URLs, refusals, limits, and a producer during an outage."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from celery import VERSION, Celery, chain, uuid
from celery.app.task import Context
from kombu import Exchange, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError
from kombu.transport import redis

from madkv import BlockingClient, InvalidArgument, OutOfSpace
from madkv.contrib import common
from madkv.contrib.celery import TooLarge, access, results
from madkv.contrib.celery.access import parse_url
from madkv.contrib.connection import Guard
from tests.certified import Certificates
from tests.processes import ServerProcess

QUEUE = "celery/shop/queues/celery"


@pytest.fixture(autouse=True)
def _own_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep an open circuit from affecting a later test that gets the same port."""
    monkeypatch.setattr(common, "_clients", {})


def app_at(url: str = "madkv:///shop", **settings: object) -> Celery:
    app = Celery(broker=url, backend=url, set_as_current=False)
    app.conf.update(settings)
    return app


@pytest.mark.parametrize(
    ("url", "address", "name"),
    [
        ("madkv://kv0,kv1,kv2/shop", "kv0,kv1,kv2", "shop"),
        ("madkv://kv0:1,kv1,kv2:3/shop/", "kv0:1,kv1,kv2:3", "shop"),
        ("madkv://[::1]:3777/my%20shop", "[::1]:3777", "my shop"),
        ("madkv://", "", "default"),
    ],
)
def test_celery_passes_a_url_on_unchanged(url: str, address: str, name: str) -> None:
    app = app_at(url)
    assert parse_url(url) == (address, name)
    assert app.connection().clone().as_uri() == app.backend.as_uri() == url
    if VERSION < (5, 7) and ":1," in url:
        pytest.skip("this Celery's report cannot parse a URL with several ports")
    assert "transport:madkv" in app.bugreport()


def test_a_task_is_a_job_of_the_store_that_the_fixture_provides(madkv_store: BlockingClient) -> None:
    app = app_at()
    app.send_task("now", priority=200)
    app.send_task("later", countdown=60)
    assert madkv_store.queue(QUEUE).counts()[:2] == (1, 1)
    with app.connection() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 1
    assert app.control.purge() == 2


def test_a_queue_with_a_delayed_task_is_not_deleted_as_empty(madkv_store: BlockingClient) -> None:
    app = app_at()
    app.send_task("later", countdown=600)
    with app.connection() as connection:
        connection.default_channel.queue_delete("celery", if_empty=True)
    assert madkv_store.queue(QUEUE).counts().delayed == 1


def test_a_naive_eta_is_in_utc_and_waits_in_the_store(madkv_store: BlockingClient) -> None:
    app, now = app_at(timezone="Asia/Tokyo"), datetime.now(UTC).replace(tzinfo=None)
    for minutes in -10, 10:
        app.send_task("naive", eta=now + timedelta(minutes=minutes))
    assert madkv_store.queue(QUEUE).counts()[:2] == (1, 1)


def test_a_worker_waits_while_the_disks_are_full_but_a_producer_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    def refused_once(_: BlockingClient) -> str:
        if errors:
            raise errors.pop()
        return "stored"

    monkeypatch.setattr(access, "ERROR_PAUSE_SECONDS", 0)
    with ServerProcess() as server:
        calls, errors = access.Access(f"madkv://{server.address}/shop", {}), [OutOfSpace("full"), OutOfSpace("full")]
        with pytest.raises(OutOfSpace):
            calls.call(b"key", refused_once)
        monkeypatch.setattr(access, "_workers", {"beat"})
        assert calls.call(b"key", refused_once) == "stored"


def test_an_oversized_argument_is_refused_at_the_caller(madkv_store: BlockingClient) -> None:
    with pytest.raises(TooLarge, match=r"the task resize with its arguments has 2,00\d,\d+ bytes"):
        app_at().send_task("resize", ["x" * 2_000_000])
    assert not any(madkv_store.queue(QUEUE).counts())


def test_an_error_names_celerys_own_data_if_that_is_too_large(madkv_store: BlockingClient) -> None:
    app = app_at(result_extended=True)
    half = "x" * 600_000
    with pytest.raises(TooLarge, match="the chain, chord or callbacks that follow it"):
        chain(app.signature("first"), app.signature("second", [half]), app.signature("third", [half])).delay()
    members = app.GroupResult(uuid(), [app.AsyncResult(uuid()) for _ in range(20_000)])
    with pytest.raises(TooLarge, match="list of a group's tasks"):
        members.save()
    with pytest.raises(TooLarge, match="list of a chord's tasks"):
        app.backend.fallback_chord_unlock(members, app.signature("body"))
    with pytest.raises(TooLarge, match="result_extended"):
        app.backend.mark_as_done("extended", half, Context(args=[half]))
    app.backend.mark_as_failure("deep", ValueError(), traceback=2 * half)
    assert "traceback" in str(app.AsyncResult("deep").result)


def test_a_wait_for_a_large_group_reads_few_results_until_most_are_ready(
    madkv_store: BlockingClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(results, "POLLED_TASKS", 10)
    monkeypatch.setattr(results, "polls", lambda timeout, interval: iter([None] * 2))
    backend, tasks, asked = app_at().backend, [f"task-{number}" for number in range(95)], []
    mget = backend.mget
    monkeypatch.setattr(backend, "mget", lambda keys: asked.extend(keys) or mget(keys))
    assert not list(backend.get_many(tasks))
    assert len(set(asked)) == len(asked) == 20, "each round reads other tasks"
    for task in tasks[1:]:
        backend.mark_as_done(task, task)
    assert {task: meta["result"] for task, meta in backend.get_many(tasks)} == {task: task for task in tasks[1:]}


@pytest.mark.parametrize(("sent", "listed"), [(18_000, 18_000), (20_000, 0)])
def test_a_result_lists_its_children_if_they_fit(madkv_store: BlockingClient, sent: int, listed: int) -> None:
    app = app_at()
    request = Context()
    request.children.extend(app.AsyncResult(uuid()) for _ in range(sent))
    app.backend.mark_as_done("parent", "sent", request)
    result = app.AsyncResult("parent")
    assert (result.result, len(result.children)) == ("sent", listed)


def test_a_part_of_a_chord_that_runs_twice_counts_once(madkv_store: BlockingClient) -> None:
    app, ready = app_at(), []
    app.backend.set_chord_size("chord", 2)
    for index in 0, 0, 1, 1:
        request = Context(id=f"part{index}", group="chord", group_index=index, chord=app.signature("body"))
        app.backend.mark_as_done(request.id, index, request)
        ready.append(madkv_store.queue(QUEUE).counts().ready)
    assert ready == [0, 0, 1, 1]


def test_a_chord_may_take_longer_than_results_are_kept(madkv_store: BlockingClient) -> None:
    app = app_at(result_expires=60)
    app.backend.set_chord_size("chord", 2)
    app.backend.mark_as_done("part", 0, Context(id="part", group="chord", group_index=0, chord=app.signature("body")))
    seconds = [madkv_store.seconds_left(key) for key in madkv_store.keys(prefix="celery/shop/chords/")]
    assert len(seconds) == 3 and min(seconds) > 29 * 86400


@pytest.mark.parametrize(
    ("setting", "seconds"),
    [("3600", 3600), (timedelta(hours=1), 3600), ("0", None), (None, None), (1e-6, None), (timedelta(36500), None)],
)
def test_result_expires_takes_what_redis_takes(madkv_store: BlockingClient, setting: object, seconds: int) -> None:
    backend = app_at(result_expires=setting).backend
    backend.store_result("task", 42, "SUCCESS")
    backend.set_chord_size("chord", 2)
    (key,) = madkv_store.keys(prefix="celery/shop/results/")
    assert madkv_store.seconds_left(key) == pytest.approx(seconds, abs=600)


def test_the_start_of_a_job_names_its_task(madkv_store: BlockingClient) -> None:
    app_at().send_task("shop.tasks.resize")
    with madkv_store.queue(QUEUE) as queue:
        assert b"shop.tasks.resize" in queue.take()[0].value[:100]


def test_options_that_nobody_would_miss_are_accepted(madkv_store: BlockingClient) -> None:
    options = dict.fromkeys(redis.SentinelChannel.from_transport_options, 1)
    options.update(global_keyprefix="", tls="", lease_seconds=None, priority_steps=range(10), body_encoding="utf-8")
    options.update(confirm_publish=True, retry_policy={"timeout": 5}, result_chord_ordered=True)
    app = app_at(broker_transport_options=options, result_backend_transport_options=options)
    assert app.send_task("any").state == "PENDING"
    assert madkv_store.queue(QUEUE).counts().ready == 1


def test_the_retry_policy_that_kombu_adds_to_the_options_is_accepted(madkv_store: BlockingClient) -> None:
    app = app_at(task_publish_retry_policy={"retry_errors": (OSError,), "errback": print, "on_revive": print})
    with app.connection_for_write() as connection:
        app.send_task("any", connection=connection)
        with connection.clone() as clone:
            app.send_task("any", connection=clone)
    assert madkv_store.queue(QUEUE).counts().ready == 2


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"broker_transport_options": {"global_keyprefix": "a"}}, "global_keyprefix in broker_transport_options"),
        ({"broker_transport_options": {"priority_steps": [0, 50, 100]}}, "priority_steps"),
        ({"broker_transport_options": {"lease_secs": 5}}, "lease_secs in .* lease_seconds"),
        ({"broker_transport_options": {"lease_seconds": 0}}, "lease_seconds"),
        ({"broker_transport_options": {"failures_max": "3"}}, "failures_max"),
        ({"broker_transport_options": {"tls": "tls/"}}, "TLSFiles"),
        ({"result_backend_transport_options": {"failfast": False}}, "failfast in result_backend_transport_options"),
        ({"broker_use_ssl": True}, "broker_use_ssl"),
        ({"broker_url": "madkv://a/shop;madkv://b/shop"}, "several broker URLs"),
        ({"broker_url": "madkv://:secret@a/shop"}, "^(?!.*secret).*password"),
        ({"broker_url": "madkv://a/shop?timeout=1"}, "not of the form"),
        ({"task_queues": [Queue("celery", Exchange("by-header", "headers"))]}, "headers exchange"),
        ({"task_queues": [Queue("celery", message_ttl=5)]}, "x-message-ttl"),
    ],
)
def test_what_does_not_work_is_refused_by_name(madkv_address: str, settings: dict, named: str) -> None:
    with pytest.raises(InvalidArgument, match=named):
        app_at(**settings).send_task("any")


@pytest.mark.gate
@pytest.mark.usefixtures("clock_without_stalls")
def test_delay_fails_within_its_timeout_during_an_outage_and_then_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    with ServerProcess() as server:
        app = app_at(f"madkv://{server.address}/shop", broker_transport_options={"timeout": 2})
        app.send_task("before")
    attempts = []
    check = Guard.check
    monkeypatch.setattr(Guard, "check", lambda guard, keys: attempts.append(keys) or check(guard, keys))
    with pytest.raises(OperationalError, match=r"^(?!.*an earlier call).*no answer in time"):
        app.send_task("during")
    assert len(attempts) == 1, "each retry by kombu could take another timeout"
    with pytest.raises(OperationalError, match="since an earlier call timed out"):
        app.send_task("later")


@pytest.mark.gate
def test_the_broker_and_the_backend_connect_with_the_tls_option(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path, ["s0"])
    options = {"tls": certificates.of("client")}
    with ServerProcess(*certificates.words("s0")) as server:
        url = f"madkv://{server.address}/shop"
        app = app_at(url, broker_transport_options=options, result_backend_transport_options=options)
        assert app.send_task("any").state == "PENDING"
        assert app.control.purge() == 1


@pytest.mark.gate
def test_a_finished_chord_is_deleted_without_a_line_in_the_stores_log() -> None:
    with ServerProcess() as server, BlockingClient(server.address) as store:
        app = app_at(f"madkv://{server.address}/shop")
        app.backend.set_chord_size("chord", 300)
        for index in range(300):
            request = Context(id=f"part{index}", group="chord", group_index=index, chord=app.signature("body"))
            app.backend.mark_as_done(request.id, index, request)
        assert store.count(prefix="celery/shop/chords/") == 0
        store.put("users/ada", "")
        store.delete_range(prefix="users/")
        server.wait_for("users/")
        assert "chords/" not in server.output


def test_a_producer_broadcasts_without_declaring_the_exchange(madkv_store: BlockingClient) -> None:
    app_at(task_queues=[Broadcast("everyone")]).send_task("now", queue="everyone")
    assert len(madkv_store.scan(prefix="celery/shop/broadcasts/everyone/")) == 1


def test_a_late_retry_does_not_replace_a_result(madkv_store: BlockingClient, monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = app_at().backend, app_at().backend
    first.mark_as_retry("id", ValueError())
    assert first.get_state("id") == "RETRY"
    encode = first.encode

    def encode_while_the_next_attempt_succeeds(data):
        second.mark_as_done("id", 2)
        return encode(data)

    monkeypatch.setattr(first, "encode", encode_while_the_next_attempt_succeeds)
    first.mark_as_retry("id", ValueError())
    assert first.get_state("id") == "SUCCESS"
