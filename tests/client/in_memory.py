"""A base class for tests of the Twisted client against a store on a Clock."""

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.contrib.twisted_testing import InMemoryStore


class OnAClock(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.server = InMemoryStore(self.clock)
        self.addCleanup(self.server.close)
        self.advance = self.server.advance
        self.notices = []
        self.store = self.server.client(notice=self.notices.append)
        self.other = self.server.client(notice=self.notices.append)

    def result(self, deferred):
        self.advance()
        return self.successResultOf(deferred)

    def error(self, deferred, kind):
        self.advance()
        return self.failureResultOf(deferred, kind).value

    def assertPending(self, deferred):
        self.advance()
        self.assertNoResult(deferred)
