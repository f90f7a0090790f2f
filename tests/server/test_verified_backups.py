"""A backup of a real store has no last page if a table's sum differs."""

from contextlib import closing
from types import SimpleNamespace

import pytest
from twisted.internet.defer import maybeDeferred
from twisted.internet.task import Clock

from madkv.levels import LATEST
from madkv.model.ranges import KeyRange, Ownership
from madkv.raft.configuration import Configuration
from madkv.replica.disk import outcome_of
from madkv.replica.integrity.verifier import Verifier
from madkv.server.backups import Backups
from madkv.state.operations import AssignRanges, Fence, RaiseLevel
from madkv.storage.directory.directory import Directory
from madkv.storage.durable import DurableStorage
from madkv.storage.records import SUM_DIFFERS, seal
from madkv.wire import codec
from madkv.wire.boxes import field
from madkv.wire.transactions import Change, ReadSet, encode_transaction
from madkv.wire.writes import PUT, TRANSACT, single
from tests.storage.pages import pages_with, write_page
from tools.fixtures.connections import Client
from tools.fixtures.replicas import ME, Alone
from tools.fixtures.servers import server_factory


class Server:
    """A sole replica that reads without threads."""

    def __init__(self, path):
        clock = Clock()
        storage = DurableStorage(Directory(path, "c", "s0.0", ME.disk), Configuration(frozenset({ME})), sync=False)
        alone = Alone(clock, storage=storage)
        self.storage = storage
        self.replica = alone.replica
        self.apply(RaiseLevel(LATEST))
        self.apply(AssignRanges(Ownership(1, (KeyRange(b""),))))
        readers = SimpleNamespace(run=lambda work, done: done(outcome_of(work)))
        verifier = Verifier(replica=alone.replica, storage=storage, readers=readers, clock=clock, adopted=lambda: None)
        factory = server_factory(clock, alone.replica, b"s0", b"", is_clustered=True)
        factory.backups = Backups(
            clock=clock,
            host=SimpleNamespace(group="s0", verifier=verifier, **vars(alone)),
            lock_waits=factory.lock_waits,
            in_thread=maybeDeferred,
        )
        self.client = Client(factory)

    def apply(self, operation):
        self.replica.propose(operation, lambda outcome: None)

    def last_response_of_backup(self):
        response = self.client.call(codec.BACKUP, b"")
        while b"cursor" in response:
            response = self.client.call(codec.BACKUP, field(b"cursor", response[b"cursor"]))
        return response

    def close(self):
        self.client.protocol.connectionLost()
        self.replica.stop()
        self.storage.close()


@pytest.mark.parametrize("case", ["pairs", "deadlines", "unpurged"])
def test_a_stale_page_fails_the_backup(tmp_path, monkeypatch, case):
    monkeypatch.setattr("madkv.storage.checked_table.STEP_RECORDS", 2)
    with closing(Server(tmp_path)) as server:
        server.apply(single(TRANSACT, b"a", encode_transaction(ReadSet(), [Change(b"a", b"new", ttl_ms=60_000)])))
        server.apply(single(PUT, b"z", b"new"))
        if case == "unpurged":  # The backup's keys end before the table does.
            server.apply(Fence(1, b"m"))
            server.apply(AssignRanges(Ownership(2, (KeyRange(b"", b"m"),))))
        server.replica.flush_soon()
        assert b"_error" not in server.last_response_of_backup()
        key, value = b"a", server.replica.state_machine.pairs.stored.get(b"a")
        if case == "deadlines":
            with closing(server.storage.open_view()) as view:
                key, value = b"~ka", view.row(b"~ka")
        for number, page in pages_with(tmp_path, seal(key, value)).items():
            write_page(tmp_path, number, page.replace(seal(key, value), seal(key, bytes(len(value)))))
        assert b"is damaged" in server.last_response_of_backup().get(b"_error_description", b"")
        assert server.storage.damage.endswith(SUM_DIFFERS)
