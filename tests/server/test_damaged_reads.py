"""A replica stops when a read finds damaged data, since another replica has an intact copy."""

from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.state.operations import CloseSession
from madkv.storage.memory import MemoryStore
from madkv.storage.records import Damaged
from madkv.wire import codec
from madkv.wire.boxes import field
from tests.server.test_service import KEY, VALUE
from tools.fixtures.connections import Client
from tools.fixtures.replicas import replica_in_memory
from tools.fixtures.servers import server_factory


class DamagedStore(MemoryStore):
    """A store whose writes succeed and whose reads find damage."""

    def get(self, key: bytes) -> bytes | None:
        raise Damaged("data.mdb: a record is damaged")

    def read_view(self, start: bytes, end: bytes) -> Any:
        raise Damaged("data.mdb: a record is damaged")


class DamagedReadsTest(SynchronousTestCase):
    """Unanswered requests are left for the client to retry on the next leader."""

    def setUp(self) -> None:
        self.failures: list[Exception] = []
        clock: Any = Clock()
        self.replica = replica_in_memory(DamagedStore(), clock, self.failures.append)
        self.replica.start()
        self.client = Client(server_factory(clock, self.replica, b"s0", b"boot"))

    def assert_stopped(self) -> None:
        (failure,) = self.failures
        self.assertIsInstance(failure, Damaged)
        self.assertEqual(self.client.answers(), [])
        self.assertEqual(self.client.call(codec.PUT, KEY + VALUE)[b"_error_code"], b"INTERRUPTED")

    def test_a_get_stops_the_replica(self) -> None:
        self.assertNotIn(b"_error", self.client.call(codec.PUT, KEY + VALUE))
        self.client.send(codec.GET, KEY)
        self.assert_stopped()

    def test_a_scan_stops_the_replica(self) -> None:
        self.client.send(codec.SCAN, field(b"start", b"") + field(b"end", b"z"))
        self.assert_stopped()

    def test_queued_reads_stop_the_replica_once(self) -> None:
        """All of them are released in one reactor iteration."""
        self.replica.propose(CloseSession(7), lambda _: [self.client.send(codec.GET, KEY) for _ in range(3)])
        self.assert_stopped()
