"""Scenes on one real server: what watches report, and what a backup contains."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from madkv.client.coordination.group_watch import GroupWatch, Progress
from madkv.limits import CHANGE_OVERHEAD_BYTES
from madkv.raft.configuration import Member
from madkv.server.backups import Backups
from madkv.state.state_machine import StateMachine
from madkv.storage.sums import Audit
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field
from madkv.wire.changes import WatchRange, decode_changes
from madkv.wire.transactions import Change, ReadSet, encode_number, encode_transaction
from madkv.wire.writes import GRANT, TRANSACT, single
from tools.fixtures.connections import Client
from tools.fixtures.replicas import Alone
from tools.fixtures.servers import DeposedReplica, server_factory
from tools.scenes.sandbox import GuaranteeViolated, Sandbox
from tools.sim.trace.events import Kind

ME = Member(0, bytes(16))
COMPLETE = "A watch reports each change once and in order, or restarts"
FENCED = "Fencing tokens increase strictly"


class Server:
    """A single-replica server and a client connected to it."""

    def __init__(self, sandbox: Sandbox, name: str = "server") -> None:
        self._sandbox, self._name = sandbox, name
        clock: Any = Clock()
        alone = Alone(clock, StateMachine)
        self.fsm, self.replica, pairs = alone.fsm, alone.replica, alone.pairs
        self.factory = server_factory(clock, self.replica, b"s0", b"")
        store = SimpleNamespace(audit=Audit, file=SimpleNamespace(used_bytes=0))
        host: Any = SimpleNamespace(group="s0", replica=self.replica, fsm=self.fsm, pairs=pairs, storage=store)
        self.factory.backups = Backups(
            clock=clock,
            host=host,
            lock_waits=self.factory.lock_waits,
            in_thread=_run_inline,
        )
        self.client = Client(self.factory)

    def tell(self, text: str) -> None:
        """Add an event on this server's lane."""
        self._sandbox.tell(text, Kind.ENTRY, self._name)

    def put(self, value: int) -> None:
        """Write a number."""
        self.client.call(b"Put", field(b"key", b"k") + blob(b"value", b"%d" % value))
        self.tell(f"writes PUT k {value}")

    def watch(self, after: bytes | None) -> tuple[list[tuple[bytes, bytes | None]] | None, bytes]:
        """Return the changes after a position (None if the watch restarts), and the next position."""
        box = self.client.call(codec.WATCH, WatchRange(b"", None, after).request())
        if b"fresh" in box:
            self.tell("tells a watch to restart" if after else "starts a watch")
            return None, box[b"position"]
        entries = decode_changes(codec.take_answer_blob(box, b"changes"))
        changes = [change for _, changes in entries for change in changes]
        texts = [f"{key.decode()}={(value or b'').decode()}" for key, value in changes]
        self.tell(f"reports to a watch: {', '.join(texts) or 'no changes'}")
        return changes, box[b"position"]


def _run_inline(work: Callable[[], Any]) -> Deferred[Any]:
    return succeed(work())


def changes_are_forgotten(sandbox: Sandbox) -> None:
    """A server keeps only its latest changes. Clients resume their watches from older and newer positions."""
    server = Server(sandbox)
    server.fsm.history.bytes_max = 3 * CHANGE_OVERHEAD_BYTES
    positions = []
    for value in range(5):
        positions.append(server.watch(None)[1])
        server.put(value)
    for value, position in enumerate(positions):
        changes, _ = server.watch(position)
        if changes is not None and len(changes) < 5 - value:
            raise GuaranteeViolated(COMPLETE, f"This watch started before PUT k {value}, but misses it.")


def watch_begins(sandbox: Sandbox) -> None:
    """A client starts a watch, and a value is written."""
    server = Server(sandbox)
    server.put(0)
    _, position = server.watch(None)
    server.put(1)
    if server.watch(position)[0] != [(b"k", b"1")]:
        raise GuaranteeViolated(COMPLETE, "The watch started before PUT k 1, but misses it.")


def pairs_are_read(sandbox: Sandbox) -> None:
    """A client starts a watch, and a value is written between two of its pages. The client then reads the changes."""
    server = Server(sandbox)
    watch = GroupWatch(0, b"", None, [(b"", b"k"), (b"k", None)], Progress())
    reported = []
    for call in range(4):
        command, fields = watch.request()
        found = watch.take(server.client.call(command, fields))
        assert found is not None
        changes = [change for together in found for change in together]
        texts = [f"{(change.key or b'').decode()}={(change.value or b'').decode()}" for change in changes]
        sandbox.tell(f"asks for {command.decode()} and learns {', '.join(texts) or 'nothing new'}", Kind.CALL, "client")
        reported += changes
        if call == 1:
            server.put(1)
    if len(reported) != 1:
        raise GuaranteeViolated(COMPLETE, f"k was written once, but the client reports {len(reported)} changes.")


def server_is_behind(sandbox: Sandbox) -> None:
    """A client moves its watch from one server to another, which lacks the last write."""
    ahead, behind = Server(sandbox, "r0"), Server(sandbox, "r1")
    for server in (ahead, behind):
        server.put(0)
    ahead.put(1)
    _, position = ahead.watch(None)
    changes, next_position = behind.watch(position)
    if changes is not None and next_position < position:
        raise GuaranteeViolated(COMPLETE, "The watch has seen PUT k 1, but resumes before it.")


def server_leads_no_more(sandbox: Sandbox) -> None:
    """A client watches at a server that has lost its leadership."""
    server = Server(sandbox)
    server.put(0)
    server.factory.replica = DeposedReplica()  # type: ignore[assignment]
    server.tell("steps down")
    box: Box = server.client.call(codec.WATCH, WatchRange(b"", None).request())
    if b"_error_code" not in box:
        server.tell("answers a watch")
        raise GuaranteeViolated(COMPLETE, "This server may be isolated, and would then miss all changes.")
    server.tell(f"refuses a watch: {box[b'_error_code'].decode()}")


def entry_has_two_changes(sandbox: Sandbox) -> None:
    """A transaction changes two keys in one log entry."""
    server = Server(sandbox)
    _, position = server.watch(None)
    changes = [Change(b"a", b"1"), Change(b"b", b"1")]
    server.replica.propose(single(TRANSACT, b"a", encode_transaction(ReadSet(), changes)), lambda outcome: None)
    server.tell("executes a transaction: PUT a 1 and PUT b 1")
    reported, _ = server.watch(position)
    if reported != [(b"a", b"1"), (b"b", b"1")]:
        raise GuaranteeViolated(COMPLETE, "The next position is after the transaction. The watch misses b.")


def backup_is_made(sandbox: Sandbox) -> None:
    """An operator backs up a group that has issued fencing tokens."""
    server = Server(sandbox)
    server.replica.propose(single(GRANT, b"k", encode_number(5000)), lambda outcome: None)
    token = server.fsm.leases.token
    server.tell(f"grants a lease with token {token}")
    box = server.client.call(codec.BACKUP)
    saved = int(box.get(b"token", b"0"))
    server.tell(f"makes a backup, in which the highest token is {saved}")
    server.replica.stop()
    if saved < token:
        raise GuaranteeViolated(FENCED, f"A cluster restored from this backup reuses token {saved + 1}.")


SCRIPTS = (
    changes_are_forgotten,
    watch_begins,
    pairs_are_read,
    server_is_behind,
    server_leads_no_more,
    entry_has_two_changes,
    backup_is_made,
)
