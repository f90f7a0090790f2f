"""A read that finds damaged data fails, and the replica remembers the damage."""

from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Rejected
from madkv.state.operations import CloseSession
from madkv.storage.memory import MemoryStore
from madkv.storage.records import Damaged
from madkv.wire import codec
from madkv.wire.boxes import field
from tests.server.counterparts import KEY, VALUE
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
    """This is a sole copy, so the error is final."""

    def setUp(self) -> None:
        self.failures: list[Exception] = []
        self.marks: list[str] = []
        clock: Any = Clock()
        self.replica = replica_in_memory(DamagedStore(), clock, self.failures.append)
        self.patch(self.replica._storage, "mark_damaged", self.marks.append)
        self.replica.start()
        self.client = Client(server_factory(clock, self.replica, b"s0", b"boot"))

    def assert_refused(self, count: int) -> None:
        answers = self.client.answers()
        self.assertEqual([each[b"_error_code"] for each in answers], [Rejected.code] * count)
        self.assertNotIn(b"data.mdb", answers[0][b"_error_description"], "the details may name another program's key")
        self.assertEqual((self.marks[0], self.failures), ("data.mdb: a record is damaged", []))
        self.assertNotIn(b"_error", self.client.call(b"Put", KEY + VALUE))

    def test_a_get_is_refused(self) -> None:
        self.client.send(codec.GET, KEY)
        self.assert_refused(1)

    def test_a_scan_is_refused(self) -> None:
        self.client.send(codec.SCAN, field(b"start", b"") + field(b"end", b"z"))
        self.assert_refused(1)

    def test_queued_reads_are_all_answered(self) -> None:
        """All of them are released in one reactor iteration."""
        self.replica.propose(CloseSession(7), lambda _: [self.client.send(codec.GET, KEY) for _ in range(3)])
        self.assert_refused(3)
