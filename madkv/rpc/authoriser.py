"""The access checks that servers and managers share: whether a connection's certificate may send a command.

Each connection has one authoriser. A server's adds the checks on keys, and a manager's those on node names.
"""

from typing import Protocol

import attrs

from madkv.errors import Denied, Rejected
from madkv.model.rights import Rights, Table
from madkv.model.roles import holder
from madkv.rpc.client_port import ClientPort
from madkv.rpc.log_throttle import DeduplicatedLog
from madkv.rpc.needs import Need, check_need
from madkv.rpc.protocol import BoxProtocol


class GuardedService(Protocol):
    """The part of a node's service that an authoriser uses."""

    port: ClientPort
    refusals: DeduplicatedLog

    def table(self) -> Table:
        """Return the rights table that the node has applied."""


class CommandAuthoriser:
    """Decides which commands the client of one established connection may send."""

    def __init__(self, connection: BoxProtocol, service: GuardedService) -> None:
        self._connection = connection
        self._service = service
        self._table: Table | None = None  # the table from which `_rights` was computed
        self._rights = Rights()

    def rights(self) -> Rights:
        """Return what the client may do, according to the table that this node has applied."""
        table = self._service.table()
        if table is not self._table:
            self._table = table
            if self._service.port.has_late_tls:  # The closed table may still be on its way from the managers.
                table = attrs.evolve(table, is_closed=True)
            self._rights = table.rights_of(self._connection.identity)
        return self._rights

    def client_name(self) -> str:
        """Return who the client is, such as `program web`, for the log; empty without TLS."""
        if (identity := self._connection.identity) is None:
            return ""
        return f"program {self.rights().program}" if identity.programs else holder(identity.names)

    def why_refused(self) -> str:
        """Return why the table refuses the client's certificate altogether, or "" if the certificate counts."""
        return self.rights().refusal

    def check_command(self, need: Need, command: bytes) -> None:
        """Raise Rejected, and log it, unless the client has the certificate that a command needs."""
        try:
            check_need(need, command.decode(), self._connection.identity, self.rights())
        except Rejected as refusal:
            if not isinstance(refusal, Denied):  # the connection logs a denial when it responds
                self._log_refusal("a request", refusal)
            raise

    def _log_refusal(self, what: str, refusal: Rejected) -> None:
        self._service.refusals.emit(str(refusal), f"refused {what} from {self._connection.peer}: {refusal}")
