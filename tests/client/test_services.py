"""The Twisted services start without the store, survive its outages, and stop cleanly."""

import subprocess
import sys

import pytest
from twisted.application.service import Service
from twisted.internet.task import deferLater

from madkv import (
    Abandoned,
    ElectionService,
    InvalidArgument,
    OutOfSpace,
    RegistrationService,
    StoreService,
    TimedOut,
    WatchService,
)
from tests.client.in_memory import OnAClock
from tests.processes import StoreProcess


class Child(Service):
    """Records its starts and stops, with the election's token at those times. A stop can take time."""

    def __init__(self, clock, events, stop_seconds=0):
        self.clock, self.events, self.stop_seconds = clock, events, stop_seconds

    def startService(self):
        super().startService()
        self.events.append(("start", self.parent.lock.token))

    def stopService(self):
        return deferLater(self.clock, self.stop_seconds, self.stopped)

    def stopped(self):
        super().stopService()
        self.events.append(("stop", self.parent.lock.token))


class ElectionTests(OnAClock):
    def setUp(self):
        super().setUp()
        self.events = []

    def candidate(self, store, stop_seconds=0):
        election = ElectionService(store, "leader", seconds=3)
        child = Child(self.clock, self.events, stop_seconds)
        child.setServiceParent(election)
        return election, child

    def assertAlternates(self, terms):
        tokens = sorted({token for _, token in self.events})
        self.assertEqual([(what, token) for token in tokens for what in ("start", "stop")], self.events)
        self.assertEqual(terms, len(tokens))

    def test_children_run_only_while_their_process_leads(self):
        for timeout in None, 1:
            self.events.clear()
            store = self.server.client(timeout=timeout, notice=len)
            (first, a), (second, b) = self.candidate(store), self.candidate(self.other)
            self.server.disconnect(store)
            first.startService()
            self.advance(10)
            self.server.reconnect(store)
            self.advance(2)
            second.startService()
            self.advance(30)
            self.assertEqual((1, 0, None), (a.running, b.running, second.lock))
            self.server.disconnect(store)
            self.advance(5)
            self.assertEqual((0, 1, None), (a.running, b.running, first.lock))
            self.server.reconnect(store)
            self.advance(5)
            self.result(second.stopService())
            self.assertEqual((1, 0), (a.running, b.running))
            self.result(first.stopService())
            self.assertAlternates(3)

    def test_the_lock_is_released_only_after_the_children_have_stopped(self):
        (first, _), (second, b) = self.candidate(self.store, stop_seconds=20), self.candidate(self.other)
        first.startService()
        self.advance()
        second.startService()
        stopping = first.stopService()
        self.advance(19)
        self.assertNoResult(stopping)
        self.assertFalse(b.running)
        self.advance(1)
        self.result(stopping)
        self.assertTrue(b.running)

    def test_a_stop_and_a_start_after_a_loss_wait_for_the_children(self):
        election, _ = self.candidate(self.store, stop_seconds=10)
        election.startService()
        self.advance()
        self.other.delete("leader")
        self.advance(2)
        stopping = election.stopService()
        election.startService()
        self.assertPending(stopping)
        self.advance(10)
        self.result(stopping)
        stopping = election.stopService()
        self.advance(10)
        self.result(stopping)
        self.assertAlternates(2)

    def test_a_child_that_fails_to_start_ends_the_term(self):
        election, _ = self.candidate(self.store)
        broken, never_started = Service(), Child(self.clock, self.events)
        broken.startService = lambda: 1 / 0
        broken.setServiceParent(election)
        never_started.setServiceParent(election)
        election.startService()
        self.advance(1.5)
        self.assertIsNone(self.result(self.other.lock_holder("leader")))
        self.assertEqual(1, len(self.flushLoggedErrors(ZeroDivisionError)))
        self.assertAlternates(2)

    def test_a_child_can_stop_the_service_while_it_starts(self):
        election, stops, quitter = self.candidate(self.store)[0], [], Service()
        quitter.startService = lambda: stops.append(election.stopService())
        quitter.setServiceParent(election)
        election.startService()
        self.advance(5)
        self.result(*stops)
        self.assertAlternates(1)

    def test_children_can_come_and_go_during_a_term(self):
        election, late = self.candidate(self.store)[0], Service()
        election.startService()
        self.advance()
        late.setName("late")
        late.setServiceParent(election)
        self.assertTrue(election.getServiceNamed("late").running)
        late.disownServiceParent()
        self.assertEqual((0, 1), (late.running, len(list(election))))

    def test_a_wrong_argument_is_refused_before_the_start(self):
        self.assertRaises(InvalidArgument, ElectionService, self.store, "leader", seconds=0)
        self.assertRaises(InvalidArgument, RegistrationService, self.store, "", "value")


class StoreServiceTests(OnAClock):
    def setUp(self):
        super().setUp()
        self.top, self.seen = StoreService(self.store), []
        self.registered = RegistrationService(self.store, "workers/a", "idle", seconds=3)
        self.registered.setServiceParent(self.top)
        WatchService(self.store.watch(prefix="jobs/"), self.changed).setServiceParent(self.top)

    def changed(self, change):
        self.seen.append(change.key)
        assert change.value != b"bad"

    def listed(self):
        is_listed = self.result(self.other.get("workers/a")) == b"idle"
        self.assertEqual(is_listed, self.registered.registration.is_held)
        return is_listed

    def test_they_start_without_the_store_and_survive_an_outage(self):
        for _ in range(2):
            self.server.disconnect(self.store)
            self.top.startService()
            self.other.add("jobs/a")
            self.advance(60)
            self.assertFalse(self.listed())
            self.server.reconnect(self.store)
            self.advance(2)
            self.assertTrue(self.listed())
        self.assertEqual([None, b"jobs/a", b"jobs/a"], self.seen)

    def test_a_stop_deletes_the_key_and_closes_the_client_and_a_start_resumes(self):
        for key in "jobs/a", "jobs/b":
            self.other.put(key, "")
            self.top.startService()
            self.advance()
            self.assertTrue(self.listed())
            self.result(self.top.stopService())
            self.assertFalse(self.listed())
            self.error(self.store.get("key"), Abandoned)
        self.assertEqual([None, b"jobs/a", b"jobs/b"], self.seen)

    def test_a_child_that_waits_for_the_store_delays_the_stop_only_so_long(self):
        child = Service()
        child.stopService = lambda: self.store.get("key").addErrback(lambda failure: failure.trap(Abandoned))
        child.setServiceParent(self.top)
        self.top.startService()
        self.advance()
        self.server.disconnect(self.store)
        stopping = self.top.stopService()
        self.advance(4.9)
        self.assertNoResult(stopping)
        self.advance(1.2)
        self.result(stopping)

    def test_a_watch_continues_after_its_function_has_failed(self):
        self.result(self.other.put_many({"jobs/a": "bad", "jobs/b": "good"}))
        self.top.startService()
        self.advance(1)
        self.assertEqual(1, len(self.flushLoggedErrors(AssertionError)))
        self.assertEqual([None, b"jobs/a", b"jobs/b"], self.seen)


class WatchServiceTests(OnAClock):
    def setUp(self):
        super().setUp()
        self.result(self.other.put_many({"jobs/a": "", "jobs/b": "", "jobs/c": ""}))
        self.seen = []

    def handle_once_there_is_space(self, change):
        if change.key == b"jobs/b" and self.clock.seconds() < 10:
            raise OutOfSpace("too few replicas have disk space")
        self.seen.append(change.key)

    def test_the_service_skips_nothing_while_the_disks_are_full(self):
        WatchService(self.store.watch(prefix="jobs/"), self.handle_once_there_is_space).startService()
        self.advance(11)
        self.assertEqual([None, b"jobs/a", b"jobs/b", b"jobs/c"], self.seen)

    def test_each_waits_for_disk_space_and_reports_that_once(self):
        each = self.store.watch(prefix="jobs/").each(self.handle_once_there_is_space)
        self.advance(11)
        self.assertNoResult(each)
        self.assertEqual([None, b"jobs/a", b"jobs/b", b"jobs/c"], self.seen)
        self.assertEqual(1, sum("disk space" in notice for notice in self.notices))

    def test_closing_the_watch_ends_the_wait_for_disk_space(self):
        watch = self.store.watch(prefix="jobs/")
        each = watch.each(self.handle_once_there_is_space)
        self.advance(2)
        watch.close()
        self.advance(1)
        self.error(each, Abandoned)

    def stop_after_an_outage(self, parent=None):
        """Let the function stop its service, or that service's parent, when it gets an item for the second time."""
        stops = []

        def handle(change):
            self.seen.append(change.key)
            if self.seen == [None, b"jobs/a"]:
                raise TimedOut
            if change.key == b"jobs/a":
                stops.append(top.stopService())

        top = service = WatchService(self.store.watch(prefix="jobs/"), handle)
        if parent is not None:
            service.setServiceParent(parent)
            top = parent
        top.startService()
        self.advance(2)
        self.result(*stops)
        self.assertEqual([None, b"jobs/a", b"jobs/a"], self.seen)

    def test_the_function_can_stop_its_service_in_a_retry(self):
        self.stop_after_an_outage()

    def test_the_function_can_stop_its_election(self):
        self.stop_after_an_outage(ElectionService(self.store, "leader"))
        self.assertIsNone(self.result(self.other.lock_holder("leader")))

    def test_the_function_can_stop_its_store_service(self):
        self.stop_after_an_outage(StoreService(self.store))


NEIGHBOURS = """
import gc, logging, signal, sys
from twisted.internet import ssl
from twisted.logger import globalLogPublisher
from twisted.protocols import tls

def state():
    classes = tls.TLSMemoryBIOFactory, tls.TLSMemoryBIOProtocol, ssl.CertificateOptions
    return (
        [signal.getsignal(number) for number in signal.valid_signals()], [dict(vars(each)) for each in classes],
        list(globalLogPublisher._observers), list(logging.root.handlers), sys.stdout, sys.stderr, sys.excepthook,
        gc.get_threshold(), gc.isenabled(),
    )

before = state()
from madkv import ElectionService, RegistrationService, StoreService, TwistedClient
from madkv.contrib.twisted_testing import InMemoryStore
assert "twisted.internet.reactor" not in sys.modules and state() == before
from twisted.internet import task

async def main(reactor):
    await task.deferLater(reactor, 0)  # The reactor installs its own signal handlers.
    before, seconds = state(), reactor.seconds
    top = StoreService(TwistedClient(reactor, sys.argv[1]))
    ElectionService(top.store, "leader").setServiceParent(top)
    top.startService()
    async for holder in top.store.watch_holder("leader"):
        if holder:
            break
    await top.stopService()
    assert state() == before and reactor.seconds == seconds

task.react(main)
"""


@pytest.mark.gate
def test_the_services_leave_the_logs_signals_and_tls_of_their_process_alone(tmp_path):
    with StoreProcess(tmp_path / "madkv-data", "--secure") as store:
        environment = {"MADKV_CERTIFICATES": str(tmp_path / "madkv-data/tls")}
        subprocess.run([sys.executable, "-c", NEIGHBOURS, store.address], env=environment, check=True, timeout=60)
