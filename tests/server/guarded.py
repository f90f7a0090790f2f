"""A server with a rights table, its clients with certificates, and the encodings of their requests."""

from typing import Any

from twisted.internet.task import Clock

from madkv.errors import MadKVError
from madkv.model.rights import Row, Table
from madkv.replica.replica import Replica
from madkv.server.context import ServerContext
from madkv.state.state_machine import StateMachine
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field
from madkv.wire.outcomes import take_write_outcomes
from madkv.wire.transactions import Change, ReadSet, decode_number, encode_number, encode_transaction
from madkv.wire.two_phase import PreparedTransaction, TransactionId, encode_prepare, encode_steps
from madkv.wire.writes import GRANT, PREPARE, encode_writes
from tools.fixtures.connections import Client
from tools.fixtures.servers import server_factory

WEB = Row(read=(b"config/",), write=(b"web/",))
REVOKED = Row(revocations=1)
OPERATOR = "madkv://operator/olga"


def table(version: int, *, is_closed: bool = True, **programs: Row) -> Table:
    return Table(version, is_closed, programs=programs)


def serve(clock: Clock, replica: Replica) -> ServerContext:
    """Return the service of a clustered server on this replica."""
    return server_factory(clock, replica, b"s0", b"", is_clustered=True)


def rows_of(fsm: StateMachine) -> dict[bytes, bytes]:
    """Return the rows of a state machine that has never been flushed."""
    return {key: row for key, row in fsm.take_changes().items() if row is not None}


def error_in(box: Box, command: bytes = codec.WRITE) -> MadKVError | None:
    try:
        codec.raise_if_error(box, command)
    except MadKVError as error:
        return error
    return None


def outcomes_in(box: Box, count: int = 1) -> list[Any]:
    """Return the outcomes in the response to Write or Read. An error of the whole message counts for each."""
    return [error] * count if (error := error_in(box)) else take_write_outcomes(box, count)


def reads(*keys: bytes) -> ReadSet:
    """Return the read set of a transaction that found these keys missing."""
    checks = ReadSet()
    for key in keys:
        checks.value_check(key, None)
    return checks


def bind(key: bytes, lease: int) -> bytes:
    return encode_transaction(ReadSet(), [Change(key, b"v", lease)])


def steps(action: int, transaction: TransactionId) -> bytes:
    return blob(b"steps", encode_steps([(action, transaction)]))


class Program(Client):
    """A client with a certificate and a session."""

    def __init__(self, factory: Any, name: str | None, settle: Any = lambda: None) -> None:
        """`name` is a program's, or a whole URI, or None for no TLS. `settle` lets the server respond."""
        super().__init__(factory, *([] if name is None else [name if ":" in name else f"madkv://client/{name}"]))
        self._settle = settle
        self.session = self.sequence = 0

    def call(self, command: bytes, fields: bytes = b"") -> Box:
        self.send(command, fields)
        self._settle()
        (answer,) = self.answers()
        return answer

    def open(self, client_id: bytes = b"c" * 16) -> "Program":
        self.session = int(self.call(codec.OPEN_SESSION, field(b"client_id", client_id))[b"session"])
        return self

    def message(self, *writes: tuple[int, bytes, bytes]) -> bytes:
        """Encode the arguments of a Write with the next sequence numbers."""
        numbered = [(kind, self.sequence + at, key, value) for at, (kind, key, value) in enumerate(writes, 1)]
        self.sequence += len(writes)
        return blob(b"writes", encode_writes(self.session, 1, numbered))

    def write(self, kind: int, key: bytes, value: bytes = b"") -> Any:
        return outcomes_in(self.call(codec.WRITE, self.message((kind, key, value))))[0]

    def get(self, key: bytes) -> Any:
        box = self.call(codec.GET, field(b"key", key))
        return error_in(box) or box.get(b"value")

    def grant(self, key: bytes, seconds: int = 10) -> int:
        return decode_number(self.write(GRANT, key, encode_number(1000 * seconds)))

    def prepare(self, key: bytes, transaction: TransactionId) -> Any:
        txn = PreparedTransaction(transaction, 1, ReadSet(), [Change(key, b"prepared")])
        return self.write(PREPARE, key, encode_prepare(txn))
