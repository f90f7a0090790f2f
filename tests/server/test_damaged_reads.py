"""A replica that finds its pairs damaged when somebody reads them: it ends, since another one has them whole."""

from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.server.service import ServerFactory
from madkv.state.operations import CloseSession
from madkv.storage.memory import MemoryStore
from madkv.storage.records import Damaged
from madkv.wire import codec
from madkv.wire.boxes import field
from tests.server.test_service import KEY, VALUE
from tools.fixtures.connections import Client
from tools.fixtures.replicas import replica_in_memory


class DamagedStore(MemoryStore):
    """Writes go well, and reads find damage."""

    def get(self, key: bytes) -> bytes | None:
        raise Damaged("data.mdb: a record is damaged")

    def read_view(self, start: bytes, end: bytes) -> Any:
        raise Damaged("data.mdb: a record is damaged")


class DamagedReadsTest(SynchronousTestCase):
    """What was not answered is asked of the next leader."""

    def setUp(self) -> None:
        self.failures: list[Exception] = []
        clock: Any = Clock()
        self.replica = replica_in_memory(DamagedStore(), clock, self.failures.append)
        self.replica.start()
        self.client = Client(ServerFactory(clock, self.replica, b"s0", b"boot"))

    def assert_ends(self) -> None:
        (failure,) = self.failures
        self.assertIsInstance(failure, Damaged)
        self.assertEqual(self.client.answers(), [])
        self.assertEqual(self.client.call(codec.PUT, KEY + VALUE)[b"_error_code"], b"INTERRUPTED")

    def test_get(self) -> None:
        self.assertNotIn(b"_error", self.client.call(codec.PUT, KEY + VALUE))
        self.client.send(codec.GET, KEY)
        self.assert_ends()

    def test_scan(self) -> None:
        self.client.send(codec.SCAN, field(b"start", b"") + field(b"end", b"z"))
        self.assert_ends()

    def test_reads_that_waited(self) -> None:
        """All of them were released by one turn."""
        self.replica.propose(CloseSession(7), lambda _: [self.client.send(codec.GET, KEY) for _ in range(3)])
        self.assert_ends()
