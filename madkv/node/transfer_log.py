"""Logs the progress of a snapshot that a replica receives.

A chunk tells only the size of the leader's pages, which may be twice that of the snapshot. So a machine asks the leader
for its estimate. Without one, the line gives a lower bound.
"""

from contextlib import suppress

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.error import ConnectingCancelledError
from twisted.logger import Logger

from madkv.errors import MadKVError
from madkv.model.node_id import parse_node
from madkv.model.status import Transfer
from madkv.model.wording import size
from madkv.node.dialling import Dialler, connect_to
from madkv.node.transport.address_cache import AddressCache
from madkv.raft.messages import SnapshotChunk
from madkv.rpc.client import CONNECTION_ERRORS
from madkv.status.query import status_in
from madkv.status.transfers import describe
from madkv.wire import codec

LOG_SECONDS = 5.0
"""The time before the first line, and between lines."""
QUERY_SECONDS_MAX = 2.0


class TransferLog:
    """Follows the chunks that one replica receives."""

    log = Logger()

    def __init__(self, node: Dialler, addresses: AddressCache) -> None:
        self._node = node
        self._addresses = addresses
        self._stream = 0, 0
        self._due = 0.0
        self._reporting: Deferred[None] = succeed(None)
        self.percent = 0
        """The progress of the latest snapshot."""

    def received(self, chunk: SnapshotChunk) -> None:
        """Note a chunk, and log a line if one is due."""
        now = self._node.reactor.seconds()
        if (chunk.term, chunk.stream) != self._stream:
            self._stream = chunk.term, chunk.stream
            self._due = now + LOG_SECONDS
            self.percent = 0
        if chunk.done:
            self.percent = 99
            return
        if chunk.size_bytes:
            self.percent = max(self.percent, min(99, 100 * chunk.offset // chunk.size_bytes))
        if now >= self._due and self._reporting.called:
            self._due = now + LOG_SECONDS
            self._reporting = Deferred.fromCoroutine(self._report(chunk))
            self._reporting.addErrback(lambda failure: failure.trap(CancelledError, ConnectingCancelledError))

    def stop(self) -> None:
        """Cancel the query, and begin no other."""
        self._reporting.cancel()
        self._reporting = Deferred()

    async def _report(self, chunk: SnapshotChunk) -> None:
        transfer = await self._ask(f"{self._node.setup.group}.{chunk.sender.replica}")
        if transfer is None:
            progress = f"{size(chunk.offset)} so far, at least {self.percent}%"
        else:
            self.percent = max(self.percent, transfer["percent"])
            progress = describe(transfer)
        self.log.info("{node} is receiving a snapshot: {progress}", node=self._node.setup.node, progress=progress)

    async def _ask(self, leader: str) -> Transfer | None:
        setup = self._node.setup
        address = self._addresses.get(leader)
        transfers: dict[str, Transfer] = {}
        if address is not None and setup.address is not None:  # A separate daemon's peer port does not serve Status.
            with (
                suppress(*CONNECTION_ERRORS, MadKVError),
                await connect_to(self._node, parse_node(leader), address, QUERY_SECONDS_MAX) as connection,
            ):
                transfers = status_in(await connection.call(codec.STATUS, b"")).get("transfers", {})
        return transfers.get(str(setup.number))
