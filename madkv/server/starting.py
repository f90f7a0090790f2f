"""The service of a cluster server that has no store yet. `madkv.rpc.starting` explains the switch to the real one."""

from collections.abc import Callable

from twisted.internet.interfaces import IReactorTime

from madkv.errors import NotLeader
from madkv.model.rights import OPEN, Table
from madkv.model.status import Status
from madkv.rpc.client_port import ClientPort
from madkv.rpc.needs import OF_SERVERS
from madkv.rpc.server import RPCServerFactory
from madkv.rpc.starting import NoGroup, StartingProtocol
from madkv.server.context import ServerService
from madkv.wire import codec
from madkv.wire.boxes import Box


class StartingServerProtocol(StartingProtocol):
    """One client's connection."""

    refused = OF_SERVERS

    def __init__(self, service: RPCServerFactory, clock: IReactorTime) -> None:
        super().__init__(service, clock)
        self._responders |= {codec.SUBSCRIBE_LEADER: self._subscribe_leader}

    def refusal(self) -> NotLeader:
        """Return NotLeader. Busy would make clients wait for this server, although another may be the leader."""
        return NotLeader("this server is starting")

    def _subscribe_leader(self, tag: bytes, box: Box) -> None:
        self._replayed[codec.SUBSCRIBE_LEADER] = box
        self.respond(tag, codec.answer(tag, b""))


class StartingServer(ServerService):
    """The protocol factory for the clients of a server without a store."""

    connection = StartingServerProtocol

    def __init__(
        self, port: ClientPort, node: bytes, status: Callable[[], Status], *, managers: tuple[str, ...]
    ) -> None:
        super().__init__(port, node, NoGroup(self.kind, status), cluster=b"", boot=b"")
        self.managers = managers

    def table(self) -> Table:
        """Admit every certificate of the store's CA. This server has no rights table yet, and no data to protect."""
        return OPEN
