"""The service of a manager that is still bootstrapping. `madkv.rpc.starting` explains the switch to the real one."""

from collections.abc import Callable

from madkv.errors import Busy
from madkv.manager.service import ManagerService
from madkv.model.rights import OPEN, Table
from madkv.model.status import Status
from madkv.rpc.client_port import ClientPort
from madkv.rpc.needs import OF_MANAGERS
from madkv.rpc.starting import NoGroup, StartingProtocol
from madkv.wire import codec


class StartingManagerProtocol(StartingProtocol):
    """One connection."""

    refused = OF_MANAGERS

    def refusal(self) -> Busy:
        """Return the error, which callers retry."""
        waiting = self._service.status().get("waiting", "for the others")
        return Busy(f"this manager is waiting {waiting}")


class StartingManager(ManagerService):
    """The protocol factory for the clients of a manager without a store."""

    connection = StartingManagerProtocol

    def __init__(self, port: ClientPort, node: bytes, status: Callable[[], Status]) -> None:
        super().__init__(port, node, NoGroup(self.kind, status), cluster=b"", boot=b"")

    def hello_fields(self) -> bytes:
        """Return the other managers' addresses, if this one has lost its store to damage."""
        return codec.fields(managers=",".join(self.status().get("managers", ())) or None)

    def table(self) -> Table:
        """Admit every certificate of the store's CA. This manager has no rights table yet, and no state to protect."""
        return OPEN
