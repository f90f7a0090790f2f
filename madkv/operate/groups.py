"""The groups of a cluster, for the operators' commands. Calls to their leaders have the retries of the clients."""

import time
from collections.abc import Awaitable, Callable, Coroutine
from datetime import UTC, datetime
from typing import Any, TypeVar

from madkv.addresses import Address
from madkv.client.blocking import connector
from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.router import Router
from madkv.client.core.scan import RangeRead
from madkv.client.io.event_loop import Loop, Unreachable
from madkv.console import tell
from madkv.errors import (
    ClusterUnreachable,
    InternalError,
    Interrupted,
    MadKVError,
    ProtocolError,
    Rejected,
    UnknownCommand,
    shown,
)
from madkv.limits import ATTEMPT_SECONDS_MAX, KEY_BYTES_MAX
from madkv.partitions import PartitionMap
from madkv.status.survey import ClusterStatus, survey_cluster
from madkv.tls import TLSFiles
from madkv.wire.boxes import Box
from madkv.wire.pending_calls import Caller

SILENT_SECONDS_MAX = 30.0
"""How long a group may be without a leader before it is given up."""
PAUSE_SECONDS = 0.2
"""The pause between two looks at managers that do not answer yet. They need about a second after their start."""

RESTORING_PREFIX = b"\0madkv.restore"
"""The prefix of the key that each run of `madkv restore` puts first and removes last. While there is one, a restore is
incomplete.
"""
_LAST_KEY = b"\xff" * KEY_BYTES_MAX

T = TypeVar("T")


class AnswerLost(MadKVError):
    """A call that must not be repeated was sent, and its outcome is unknown."""


class _Router(Router):
    """Accepts nodes of one cluster only, and none that could still join another one during the connection."""

    cluster: str

    def check_hello(self, group: int, replica: int, hello: Box) -> bytes:
        """Check a replica's answer to the handshake."""
        boot = super().check_hello(group, replica, hello)
        if (theirs := shown(hello.get(b"cluster", b""))) != self.cluster:
            raise ProtocolError(f"it is not a node of cluster {self.cluster}, but of {theirs or 'none yet'}")
        return boot


class _Loop(Loop):
    """Waits longer for an answer than clients do at first: no other replica could give it."""

    async def connect(self, address: Address, try_seconds: float) -> Caller:
        """Connect to an address."""
        return await super().connect(address, ATTEMPT_SECONDS_MAX)


class Groups:
    """The groups of a cluster, by the addresses of its managers."""

    def __init__(
        self, managers: str, files: TLSFiles | None = None, *, require_all: bool = False, by_most: bool = False
    ) -> None:
        """Look at the cluster. With `by_most`, a majority of the managers has to answer; wait for it.

        `files` are those of TLS, as `ask` takes them. Raises NotSeen and InvalidArgument, as `survey_cluster` does.
        """
        self.look = (
            _seen_by_most(managers, files) if by_most else survey_cluster(managers, files, require_all=require_all)
        )
        """The cluster as it was then."""
        self._files = files
        self._router = _Router(None, managers)
        self._router.map, self._router.cluster = self.look.partition_map, self.look.cluster

    @property
    def map(self) -> PartitionMap:
        """Return the partition map. Raises NotSeen if no manager has it."""
        if self.look.partition_map is None:
            raise ClusterUnreachable("; ".join(self.look.ailments))
        return self.look.partition_map

    def call(self, group: int, command: bytes, fields: bytes, *, repeats: bool = True) -> Box:
        """Return the answer of the leader of a partition, or of the MANAGERS. Raises MadKVError.

        Without `repeats`, raise AnswerLost if the call may have been executed.
        """

        async def ask(connection: Caller) -> Box:
            try:
                return await connection.call(command, fields)
            except UnknownCommand:
                raise
            except (Unreachable, Interrupted, InternalError, ProtocolError) as error:
                if repeats:
                    raise
                raise AnswerLost(f"the answer was lost, so the outcome is unknown: {error}") from None

        return self._at_leader(group, ask)

    def first_key(self, group: int) -> bytes | None:
        """Return the first key of a group, without the marks of restores; None if it is empty.

        Every client may read it, also from servers of the first version.
        """

        async def scan(connection: Caller) -> bytes | None:
            for owner, begin, before in self._router.subranges(b"", None, _LAST_KEY):
                piece = RangeRead(owner, begin, before, _LAST_KEY)
                while owner == group and not piece.done:
                    piece.take(await connection.call(*piece.request()))
                    if keys := [key for key, _ in piece.pairs if not key.startswith(RESTORING_PREFIX)]:
                        return keys[0]
            return None

        return self._at_leader(group, scan)

    def _at_leader(self, group: int, work: Callable[[Caller], Awaitable[T]]) -> T:
        """Return the result of `work` with a connection to the leader of a group."""
        return self.run(lambda calls: at_leader(calls, group, work))

    def run(self, work: Callable[[CallsInFlight], Coroutine[Any, Any, T]]) -> T:
        """Return the result of `work` with calls to all groups, which have connections of their own."""
        loop = _Loop(connector(self._files))
        calls = CallsInFlight(loop, *self._router.store, tell)
        calls.router = self._router
        calls.wait_timeout = SILENT_SECONDS_MAX
        try:
            return loop.run(work(calls))
        finally:
            loop.close()


async def at_leader(calls: CallsInFlight, group: int, work: Callable[[Caller], Awaitable[T]]) -> T:
    """Return the result of `work` with a connection to the leader of a group."""

    async def attempt(connection: Caller) -> T:
        try:
            return await work(connection)
        except Rejected as error:  # the other replicas would refuse it, too
            raise MadKVError(str(error)) from error

    return await calls.with_retries(group, lambda: b"", attempt)


def _seen_by_most(managers: str, files: TLSFiles | None) -> ClusterStatus:
    """Look at the cluster that a majority of these managers names, and wait for it. Raises NotSeen.

    A single manager may belong to another cluster than the one that is meant.
    """
    ends, count, told = time.monotonic() + SILENT_SECONDS_MAX, managers.count(",") + 1, ""
    while True:
        try:
            look = survey_cluster(managers, files, require_all=False)
            named = [node for node, said in look.statuses.items() if node.group == "m" and said and said.get("cluster")]
            if len(named) > count / 2:
                return look
            why = f"it is not clear whose managers these are: only {len(named)} of {count} say it"
        except ClusterUnreachable as error:
            why = str(error)
        if time.monotonic() > ends:
            raise ClusterUnreachable(why)
        if not told:
            tell(f"waiting: {why}")
            told = why
        time.sleep(PAUSE_SECONDS)


def now() -> str:
    """Return the wall-clock time in ISO 8601, to the millisecond."""
    return datetime.now(UTC).isoformat(timespec="milliseconds")
