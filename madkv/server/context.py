"""The per-server state on which the read path (`reading`) and the write path (`writing`) both operate."""

from collections.abc import Callable
from typing import Any

from twisted.internet.interfaces import IReactorTime

from madkv.histogram import Histogram
from madkv.limits import SCAN_PAGE_PAIRS
from madkv.ranges import Ownership
from madkv.replica.group_level import GroupLevel
from madkv.replica.replica import Replica
from madkv.rights import Table
from madkv.rpc.server import RPCServerFactory
from madkv.server.backups import Backups
from madkv.server.cursors import Cursors
from madkv.server.expirer import Expirer
from madkv.server.leader_news import LeaderNews
from madkv.server.rights_barrier import RightsBarrier
from madkv.server.txn.lock_waits import LockWaits
from madkv.server.txn.turns import TurnQueue
from madkv.server.watches import Watches
from madkv.state.state_machine import StateMachine
from madkv.wire import codec
from madkv.wire.boxes import field
from madkv.wire.writes import CLIENT_KINDS

CALLS = (
    "get",
    "scan",
    "watch",
    *[kind.name for kind in CLIENT_KINDS.values()],
    "open_session",
    "close_session",
    "settle",
)
"""The labels under which requests are counted. `scan` counts each page. `watch` counts each response, and its latency
excludes the wait for a change.
"""


class ServerContext(RPCServerFactory):
    """The state that all of a server's connections share: its replica, cursors, watches, turns and lock waits."""

    kind = "server"
    takes_writes = True

    def __init__(
        self,
        clock: IReactorTime,
        replica: Any,
        node: bytes,
        boot: bytes,
        status: Callable[[], dict[str, Any]] = dict,
        ownership: Callable[[], Ownership] | None = None,
    ) -> None:
        """`ownership` returns the ranges of the server's group; it is None for a server without managers.

        `replica` is the Replica, or a placeholder until it has started.
        """
        super().__init__(clock, node, boot, status)
        self.times = {name: Histogram() for name in CALLS}
        self.replica: Replica = replica
        self.role = b"solo" if ownership is None else b"server"
        self.ownership = ownership
        self.since_leader_contact: Callable[[], float] = lambda: 0.0
        """A function that returns the seconds since this server last heard from its group's leader."""
        self.level: GroupLevel | None = None
        """The group's format level. It is None until the replica starts, and stays None on an in-memory server, which
        always has the latest level.
        """
        self.table = self._applied_table
        self.barrier = RightsBarrier(clock, lambda: self.replica)
        self.cursors = Cursors(clock)
        self.watches = Watches(clock)
        self.leader_news = LeaderNews(self.hello_fields)
        self.lock_waits = LockWaits(clock)
        self.turn_queue = TurnQueue(clock, self.lock_waits)
        self.expirer = Expirer(clock, self.turn_queue, self.watches.is_in_use)
        self.partition = 0
        """The partition that this server replicates."""
        self.backups: Backups | None = None
        """The backups in progress. This is None until the replica starts, and stays None on an in-memory server."""
        self.scan_page_pairs = SCAN_PAGE_PAIRS
        self.epoch = 0
        """The epoch of the partition map; 0 until it is known, and always on a server without managers."""
        self.may_announce_map: Callable[[], bool] = lambda: False
        """A function that returns whether a new map may be announced, which requires that this server is the leader and
        that the managers are available.
        """
        self.managers: tuple[str, ...] = ()
        """The managers' addresses; empty on a server without managers."""

    @property
    def machine(self) -> StateMachine:
        """The state machine of the replica, which must have started."""
        machine = self.replica.state_machine
        assert isinstance(machine, StateMachine)
        return machine

    def _applied_table(self) -> Table:
        machine: Any = self.replica.state_machine  # not `machine`, which the placeholder lacks
        table: Table = machine.rights
        return table

    def set_managers(self, managers: tuple[str, ...]) -> None:
        """Record the managers' addresses, and push them to clients if any is new.

        An idle client does not refresh them. If it knew only this machine, it could not find the others once this one
        failed.
        """
        has_new = not set(managers) <= set(self.managers)
        self.managers = managers
        for connection in list(self.connections) if has_new else ():
            if connection.accepts_pushes and not connection.authoriser.why_refused():
                connection.send(codec.unanswered(codec.NEWS, self.hello_fields()))

    def hello_fields(self) -> bytes:
        """Encode the managers' addresses, for clients that know only this server."""
        return field(b"managers", ",".join(self.managers).encode()) if self.managers else b""
