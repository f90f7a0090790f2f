"""Stories about one server with real parts: what watches are told, and what a backup has in it."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from madkv.client.coordination.watches import GroupWatch
from madkv.levels import LATEST
from madkv.limits import CHANGE_OVERHEAD_BYTES
from madkv.raft.configuration import Member
from madkv.server.backups import Backups
from madkv.server.clustered import _Starting
from madkv.server.service import ServerFactory
from madkv.state.operations import RaiseLevel
from madkv.state.state_machine import StateMachine
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field
from madkv.wire.changes import WatchRange, decode_changes
from madkv.wire.transactions import Change, Checks, encode_number, encode_transaction
from madkv.wire.writes import GRANT, TRANSACT, single
from tools.fixtures.connections import Client
from tools.fixtures.replicas import Alone
from tools.scenes.sandbox import GuaranteeViolated, Sandbox
from tools.trace.events import Kind

ME = Member(0, bytes(16))
COMPLETE = "A watch tells each change once, in order, or begins anew"
FENCED = "A token is higher than all that were given before"


class Server:
    """A group of one, and a client of it."""

    def __init__(self, sandbox: Sandbox, name: str = "server") -> None:
        self._sandbox, self._name = sandbox, name
        clock: Any = Clock()
        alone = Alone(clock, StateMachine)
        self.machine, self.replica, pairs = alone.machine, alone.replica, alone.pairs
        self.factory = ServerFactory(clock, self.replica, b"s0", b"")
        self.factory.watches.attach(self.replica, b"")
        store = SimpleNamespace(file=SimpleNamespace(used_bytes=0))
        host: Any = SimpleNamespace(group="s0", replica=self.replica, fsm=self.machine, pairs=pairs, storage=store)
        self.factory.backups = Backups(clock, host, lambda: self.machine.ownership, self.factory.lock_waits, _at_once)
        self.client = Client(self.factory)

    def tell(self, text: str) -> None:
        """Something happens here."""
        self._sandbox.tell(text, Kind.ENTRY, self._name)

    def put(self, value: int) -> None:
        """Write a number."""
        self.client.call(codec.PUT, field(b"key", b"k") + blob(b"value", b"%d" % value))
        self.tell(f"writes PUT k {value}")

    def watch(self, after: bytes | None) -> tuple[list[tuple[bytes, bytes | None]] | None, bytes]:
        """Return the changes after a position, None if the watch begins anew, and the next position."""
        box = self.client.call(codec.WATCH, WatchRange(b"", None, after).request())
        if b"fresh" in box:
            self.tell("tells a watch to begin anew" if after else "begins a watch")
            return None, box[b"position"]
        entries = decode_changes(codec.take_answer_blob(box, b"changes"))
        changes = [change for _, changes in entries for change in changes]
        texts = [f"{key.decode()}={(value or b'').decode()}" for key, value in changes]
        self.tell(f"tells a watch: {', '.join(texts) or 'no changes'}")
        return changes, box[b"position"]


def _at_once(work: Callable[[], Any]) -> Deferred[Any]:
    return succeed(work())


def changes_are_forgotten(sandbox: Sandbox) -> None:
    """A server keeps the latest changes only. Clients go on with their watches from older and newer positions."""
    server = Server(sandbox)
    server.machine.history.bytes_max = 3 * CHANGE_OVERHEAD_BYTES
    positions = []
    for value in range(5):
        positions.append(server.watch(None)[1])
        server.put(value)
    for value, position in enumerate(positions):
        changes, _ = server.watch(position)
        if changes is not None and len(changes) < 5 - value:
            raise GuaranteeViolated(COMPLETE, f"This watch began before PUT k {value}, and is not told of that.")


def watch_begins(sandbox: Sandbox) -> None:
    """A client begins to watch, and a value is written."""
    server = Server(sandbox)
    server.put(0)
    _, position = server.watch(None)
    server.put(1)
    if server.watch(position)[0] != [(b"k", b"1")]:
        raise GuaranteeViolated(COMPLETE, "PUT k 1 came after the beginning of the watch, which is not told of it.")


def pairs_are_read(sandbox: Sandbox) -> None:
    """A client begins to watch, and a value is written. Then the client reads the present pairs, and the changes."""
    server = Server(sandbox)
    watch = GroupWatch(0, b"", None, [(b"", None)])
    told = []
    for call in range(3):
        command, fields = watch.request()
        found = watch.take(server.client.call(command, fields))
        assert found is not None
        changes = [change for together in found for change in together]
        texts = [f"{(change.key or b'').decode()}={(change.value or b'').decode()}" for change in changes]
        sandbox.tell(f"asks for {command.decode()} and learns {', '.join(texts) or 'nothing new'}", Kind.CALL, "client")
        told += changes
        if call == 0:
            server.put(1)
    if len(told) != 1:
        raise GuaranteeViolated(COMPLETE, f"k was written once, and the client tells its user {len(told)} changes.")


def server_is_behind(sandbox: Sandbox) -> None:
    """A client has watched at one server, and goes on at another one, which lacks the last write."""
    ahead, behind = Server(sandbox, "r0"), Server(sandbox, "r1")
    for server in (ahead, behind):
        server.put(0)
    ahead.put(1)
    _, position = ahead.watch(None)
    changes, next_position = behind.watch(position)
    if changes is not None and next_position < position:
        raise GuaranteeViolated(COMPLETE, "The watch has seen PUT k 1, and goes on before it.")


def server_leads_no_more(sandbox: Sandbox) -> None:
    """A client watches at a server that has lost the lead of its group."""
    server = Server(sandbox)
    server.put(0)
    server.factory.replica = _Starting()  # type: ignore[assignment]
    server.tell("no longer leads")
    box: Box = server.client.call(codec.WATCH, WatchRange(b"", None).request())
    if b"_error_code" not in box:
        server.tell("answers a watch")
        raise GuaranteeViolated(
            COMPLETE, "This server may be cut off from its group, and then hears of no more changes."
        )
    server.tell(f"refuses a watch: {box[b'_error_code'].decode()}")


def entry_has_two_changes(sandbox: Sandbox) -> None:
    """A transaction changes two keys with one entry of the log."""
    server = Server(sandbox)
    server.replica.propose(RaiseLevel(LATEST), lambda outcome: None)
    _, position = server.watch(None)
    changes = [Change(b"a", b"1"), Change(b"b", b"1")]
    server.replica.propose(single(TRANSACT, b"a", encode_transaction(Checks(), changes)), lambda outcome: None)
    server.tell("executes a transaction: PUT a 1 and PUT b 1")
    told, _ = server.watch(position)
    if told != [(b"a", b"1"), (b"b", b"1")]:
        raise GuaranteeViolated(COMPLETE, "The next position is after the transaction. The watch is never told of b.")


def backup_is_made(sandbox: Sandbox) -> None:
    """An operator makes a backup of a group that has given tokens to the owners of leases."""
    server = Server(sandbox)
    server.replica.propose(RaiseLevel(LATEST), lambda outcome: None)
    server.replica.propose(single(GRANT, b"k", encode_number(5000)), lambda outcome: None)
    token = server.machine.leases.token
    server.tell(f"grants a lease with token {token}")
    box = server.client.call(codec.BACKUP)
    saved = int(box.get(b"token", b"0"))
    server.tell(f"makes a backup, in which the highest token is {saved}")
    server.replica.stop()
    if saved < token:
        raise GuaranteeViolated(FENCED, f"A cluster that is restored from this backup gives token {saved + 1} again.")


SCRIPTS = (
    changes_are_forgotten,
    watch_begins,
    pairs_are_read,
    server_is_behind,
    server_leads_no_more,
    entry_has_two_changes,
    backup_is_made,
)
