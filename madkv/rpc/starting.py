"""The service of a node that has no store yet, because it is waiting for its group's first configuration.

It answers Hello and Status, and refuses the commands that need a store. When the node has built its real service, the
connections switch over to it, so a client can simply retry.
"""

from collections.abc import Callable, Collection
from typing import NoReturn

import attrs
from twisted.internet.interfaces import IReactorTime

from madkv.errors import Busy, MadKVError
from madkv.model.status import Status
from madkv.rpc.server import RPCServerFactory, RPCServerProtocol
from madkv.wire import codec
from madkv.wire.boxes import ASK, Box, field


@attrs.frozen
class NoGroup:
    """The `GroupAdmin` of a node that is not a member of a replicated group."""

    _kind: str
    status: Callable[[], Status]

    async def transfer_leader(self, replica: int) -> int:
        """Raise Busy."""
        self._refuse()

    async def raise_level(self, level: int) -> int:
        """Raise Busy."""
        self._refuse()

    async def sync_rights(self, version: int) -> int:
        """Raise Busy."""
        self._refuse()

    def _refuse(self) -> NoReturn:
        raise Busy(f"this {self._kind} is not part of a group yet")


class StartingProtocol(RPCServerProtocol):
    """A connection to a node without a store. Every request is answered at once, so none is ever in flight."""

    refused: Collection[bytes]
    """The commands of the real service that fail with `refusal`."""

    def __init__(self, service: RPCServerFactory, clock: IReactorTime) -> None:
        super().__init__(service, clock)
        self._replayed: dict[bytes, Box] = {}  # by command: the requests whose effect lasts as long as the connection
        self._has_spoken = False
        self._responders |= dict.fromkeys(self.refused, self._refuse)

    def refusal(self) -> MadKVError:
        """Return the error for a command that needs a store."""
        raise AssertionError("subclasses say why they refuse")

    def _refuse(self, tag: bytes, box: Box) -> None:
        raise self.refusal()

    def _hello(self, tag: bytes, box: Box) -> None:
        super()._hello(tag, box)
        self._replayed[codec.HELLO] = box

    def dataReceived(self, data: bytes) -> None:
        """Handle the data."""
        self._has_spoken = True
        super().dataReceived(data)

    def switch_to(self, service: RPCServerFactory) -> None:
        """Hand this connection over to the node's real service.

        If the client has a backlog of requests or of unread responses, close the connection instead. None of its
        requests has had any effect, so it can safely send them again.
        """
        if self._boxes or self._is_paused or self._is_abandoned or self.unsent_bytes:
            self.abandon()
            return
        # Without their tags, the requests take effect on the new connection and get no second response.
        boxes = [[field(*each) for each in box.items() if each[0] != ASK] for box in self._replayed.values()]
        unhandled = b"".join([b"".join(fields) + b"\0\0" for fields in boxes]) + b"".join(self._rest)
        successor = self.hand_over(service)
        if successor is not None and self._has_spoken:
            successor.dataReceived(unhandled)
