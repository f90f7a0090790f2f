"""The base class of everything that handles one connection's requests."""

from collections.abc import Callable
from typing import NamedTuple

from madkv.rpc.server import RPCServerProtocol
from madkv.server.activity import Meter
from madkv.server.authoriser import Authoriser
from madkv.server.client_map import ClientMap
from madkv.server.context import ServerContext


class Caller(NamedTuple):
    """One client's connection, and what the server keeps for it."""

    connection: RPCServerProtocol
    service: ServerContext
    authoriser: Authoriser
    client_map: ClientMap
    meter: Meter
    seconds: Callable[[], float]


class Handlers:
    """Has the parts of a `Caller` as its attributes."""

    def __init__(self, caller: Caller) -> None:
        self._connection, self._service, self._authoriser, self._client_map, self._meter, self._seconds = caller
        self._quota = caller.connection.quota
