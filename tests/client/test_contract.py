"""Every public method keeps one contract: `timeout` limits it, and with Twisted, its errors come through a Deferred."""

import inspect
import re
from types import SimpleNamespace

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred

import madkv
from madkv import InvalidArgument, TimedOut
from tests.client.any_client import of
from tests.client.cluster_in_process import ClientOf, Cluster, run_program, transact
from tests.client.in_memory import OnAClock
from tests.waiting import wait_until

CLASSES = {
    "store": "BlockingClient AsyncClient TwistedClient",
    "lock": "BlockingLock AsyncLock TwistedLock BlockingLease AsyncLease TwistedLease BlockingSemaphore AsyncSemaphore "
    "TwistedSemaphore BlockingRegistration AsyncRegistration TwistedRegistration",
    "queue": "BlockingQueue AsyncQueue TwistedQueue",
    "watch": "BlockingWatch Watch TwistedWatch",
    "copy": "BlockingLiveCopy AsyncLiveCopy TwistedLiveCopy",
    "pairs": "PairsIterator AsyncPairs TwistedPairs AsyncKeys TwistedKeys",
    "txn": "BlockingTransaction DeferredTransaction",
}


def following(items):
    return next(items) if hasattr(items, "__next__") else anext(items)


def in_transaction(call):
    async def function(things, txn):
        await of(call(things, txn))

    return lambda it: transact(it.store, lambda txn: function(it, txn))


def where_present(name, *arguments):
    """Call a method of the watch that only some clients have."""
    return lambda it: getattr(it.watch, name, lambda *_: following(it.watch))(*arguments)


TIMING_OUT = {
    "store.get": lambda it: it.store.get("k"),
    "store.put": lambda it: it.store.put("k", "v"),
    "store.put_many": lambda it: it.store.put_many({"k": "v"}),
    "store.swap": lambda it: it.store.swap("k", "v"),
    "store.delete": lambda it: it.store.delete("k"),
    "store.add": lambda it: it.store.add("k"),
    "store.compare_and_swap": lambda it: it.store.compare_and_swap("k", None, "v"),
    "store.get_versioned": lambda it: it.store.get_versioned("k"),
    "store.put_if": lambda it: it.store.put_if("k", "v", version=0),
    "store.delete_if": lambda it: it.store.delete_if("k", version=1),
    "store.put_next": lambda it: it.store.put_next("k", "v"),
    "store.expire": lambda it: it.store.expire("k", 1),
    "store.seconds_left": lambda it: it.store.seconds_left("k"),
    "store.key_info": lambda it: it.store.key_info("k"),
    "store.get_many": lambda it: it.store.get_many(["k"]),
    "store.scan": lambda it: it.store.scan(),
    "store.count": lambda it: it.store.count(),
    "store.delete_range": lambda it: it.store.delete_range(prefix="k"),
    "store.lock_holder": lambda it: it.store.lock_holder("k"),
    "store.lock_waiters": lambda it: it.store.lock_waiters("k"),
    "store.pairs": lambda it: following(it.store.pairs()),
    "store.keys": lambda it: following(it.store.keys()),
    "store.watch": lambda it: following(it.store.watch()),
    "store.watch_holder": lambda it: following(it.store.watch_holder("k")),
    "store.semaphore": lambda it: it.store.semaphore("k", 1).acquire(),
    "store.registration": lambda it: it.store.registration("k", "v").acquire(),
    "store.transact": in_transaction(lambda it, txn: txn.put("k", "v")),
    "lock.acquire": lambda it: it.store.lock("k").acquire(),
    "lock.run": lambda it: it.store.lock("k").run(int),
    "lock.put": lambda it: it.lock.put("attached", "v"),
    "lock.set_value": lambda it: it.lock.set_value("v"),
    "queue.put": lambda it: it.queue.put("v"),
    "queue.take": lambda it: it.queue.take(),
    "queue.done": lambda it: it.queue.done(it.jobs[0]),
    "queue.retry": lambda it: it.queue.retry(it.jobs[1]),
    "queue.counts": lambda it: it.queue.counts(),
    "queue.failed": lambda it: it.queue.failed(),
    "queue.requeue": lambda it: it.queue.requeue(),
    "queue.purge": lambda it: it.queue.purge(failed=True),
    "watch.together": lambda it: following(it.watch.together()),
    "watch.diffs": lambda it: following(it.watch.diffs()),
    "watch.poll": where_present("poll", None),
    "watch.news": where_present("news"),
    "watch.each": where_present("each", print),
    "copy.start": lambda it: it.store.live_copy().start(),
    "pairs.collect": lambda it: getattr(it.store.pairs(), "collect", lambda: list(it.store.pairs()))(),
    "txn.get": in_transaction(lambda it, txn: txn.get("k")),
    "txn.get_many": in_transaction(lambda it, txn: txn.get_many(["k"])),
    "txn.get_versioned": in_transaction(lambda it, txn: txn.get_versioned("k")),
    "txn.put_next": in_transaction(lambda it, txn: txn.put_next("k", "v")),
    "txn.check": in_transaction(lambda it, txn: txn.check(it.lock)),
    "txn.exists": in_transaction(lambda it, txn: txn.exists("k")),
    "txn.scan": in_transaction(lambda it, txn: txn.scan()),
    "txn.keys": in_transaction(lambda it, txn: txn.keys()),
    "txn.seconds_left": in_transaction(lambda it, txn: txn.seconds_left("k")),
    "txn.key_info": in_transaction(lambda it, txn: txn.key_info("k")),
    "txn.expire": in_transaction(lambda it, txn: txn.expire("k", 1)),
    "txn.put": in_transaction(lambda it, txn: txn.put("k", "v", lease=it.lease)),
}
"""These raise TimedOut in an outage."""
RETURNING = {
    "lock.release": lambda it: it.lock.release(),
    "queue.close": lambda it: it.queue.close(),
    "watch.close": lambda it: it.watch.close(),
    "copy.close": lambda it: it.copy.close(),
    "store.close": lambda it: it.store.close(),
}
"""These give up in an outage, without an error."""
EXEMPT = {
    *("store.lock", "store.lease", "store.queue", "store.live_copy", "lock.check", "txn.delete"),  # They do not wait.
    *("lock.wait_until_lost", "copy.newer_than"),  # They wait for the client's own state, and send nothing.
    "store.lead",  # It campaigns again.
    "store.follow",  # It outlasts outages.
}


def methods_of(kind):
    return {name: method for name, method in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}


def test_no_public_method_is_left_out():
    public = {
        f"{variable}.{method}"
        for variable, names in CLASSES.items()
        for name in names.split()
        for method in methods_of(getattr(madkv, name))
    }
    assert public == {*TIMING_OUT, *RETURNING, *EXEMPT}


async def prepared(store):
    it = SimpleNamespace(store=store, queue=store.queue("jobs", 600), watch=store.watch(prefix="watched"))
    it.lock, it.lease = await of(store.lock("lock", 600).acquire()), await of(store.lease(600).acquire())
    it.copy, it.jobs = await of(store.live_copy(prefix="copied").start()), []
    for _ in range(2):
        await of(it.queue.put("job"))
        it.jobs += await of(it.queue.take())
    return it


async def outcome_of(call, things):
    try:
        await of(call(things))
    except TimedOut:
        return "times out"
    return "returns"


EXPECTED = dict.fromkeys(TIMING_OUT, "times out") | dict.fromkeys(RETURNING, "returns")


@pytest.mark.slow
@pytest.mark.parametrize("face", ["blocking", "asyncio"])
@pytest.mark.usefixtures("clock_without_stalls")
@pytest_twisted.ensureDeferred
async def test_the_timeout_limits_each_call(face):
    async def outcomes(_):
        return {name: await outcome_of(call, things) for name, call in (TIMING_OUT | RETURNING).items()}

    async with Cluster([b""], [0]) as cluster, ClientOf(face, managers=cluster.managers_text, timeout=0.3) as store:
        things = await run_program(store, prepared)
        await cluster.groups[0].servers[0].down()
        assert await run_program(store, outcomes) == EXPECTED


class TwistedTests(OnAClock):
    def test_the_timeout_limits_each_call(self):
        store = self.server.client(timeout=2, notice=self.notices.append)
        things = self.result(Deferred.fromCoroutine(prepared(store)))
        self.server.disconnect(store)
        for name, call in (TIMING_OUT | RETURNING).items():
            outcome = Deferred.fromCoroutine(outcome_of(call, things))
            self.advance(2.5)
            self.assertTrue(outcome.called, name)
            self.assertEqual(EXPECTED[name], self.successResultOf(outcome), name)

    def test_callers_that_wait_behind_each_other_share_an_outage(self):
        store = self.server.client(timeout=2, notice=self.notices.append)
        queue = store.queue("jobs")
        self.server.disconnect(store)
        calls = [call for _ in range(500) for call in (queue.take(), store.semaphore("s", 1).acquire())]
        self.advance(2.5)
        for call in calls:
            self.failureResultOf(call, TimedOut)

    def test_each_error_comes_through_the_deferred(self):
        it = self.result(Deferred.fromCoroutine(prepared(self.store)))
        calls = {}

        def call_all(thing):
            for name, method in methods_of(type(thing)).items():
                self.assertFalse(inspect.iscoroutinefunction(method), name)
                signature = inspect.signature(method)
                _, *parameters = signature.parameters.values()
                positional = [each for each in parameters if each.kind < each.VAR_POSITIONAL]
                if positional and re.search("Deferred|Started", str(signature.return_annotation)):
                    wrong = [object() for each in positional if each.default is each.empty] or ["?"]
                    named = [each for each in parameters if each.kind is each.KEYWORD_ONLY]
                    required = {each.name: object() for each in named if each.default is each.empty}
                    calls[f"{type(thing).__name__}.{name}"] = method(thing, *wrong, **required)

        for thing in it.store, it.lock, it.queue:
            call_all(thing)
        self.store.transact(call_all).addErrback(lambda failure: None)
        self.advance()
        self.assertLessEqual({"TwistedClient.scan", "TwistedQueue.take", "DeferredTransaction.keys"}, calls.keys())
        for name, call in calls.items():
            self.assertIsInstance(call, Deferred, name)
            self.failureResultOf(call, InvalidArgument, TypeError, madkv.InUse)

    def test_a_watch_is_a_context_manager(self):
        async def read():
            async with self.store.watch(prefix="k") as watch:
                await anext(watch)
                return Deferred.fromCoroutine(anext(watch)), None

        waiting, _ = self.result(Deferred.fromCoroutine(read()))
        self.error(waiting, madkv.Abandoned)


def test_a_blocking_watch_is_a_context_manager(store):
    with store.watch(prefix="shared.") as watch:
        assert next(watch).is_start
        assert watch.poll(0) is None
        background = store._in_background()
    wait_until(lambda: not background.watches)
