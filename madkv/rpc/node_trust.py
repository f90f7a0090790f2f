"""Decides whether to trust a node's or operator's certificate, on incoming and outgoing connections of every port.

Every machine of `madkv start` has the CA's private key, so a removed machine could still sign a certificate for any
name. The store therefore replaces its CA when a machine is removed. From then on, a valid chain is not enough: the
certificate *counts* only if the newest CA signed it, or if the rights table lists its key as that of a current machine.
A program's certificate is checked against the program's row in that table instead.
"""

from pathlib import Path
from typing import Any

from twisted.internet.interfaces import IDelayedCall

from madkv.errors import InvalidArgument
from madkv.model.rights import MACHINES_FILE, OPEN, Identity, Table
from madkv.model.roles import holder
from madkv.model.status import Status
from madkv.system.small_files import read_bytes
from madkv.tls import TLSFiles

GRACE_SECONDS = 15.0
"""How long the open Raft connections of a removed machine survive.

The machine learns of its removal up to 2 s late. It then keeps voting until its groups have replaced it as a voter, for
at most `HANDOVER_SECONDS_MAX`.
"""


def machines_beside(files: TLSFiles) -> Table:
    """Return the copy of the rights table that a machine stores beside its certificate. Raises InvalidArgument.

    Return OPEN, the empty table, if there is no such file, for example because the certificate is not a machine's.
    """
    path = Path(files.certificate).with_name(MACHINES_FILE)
    try:
        return Table.decode(read_bytes(path))
    except FileNotFoundError:
        return OPEN  # This file lists the earlier CAs. Without it, only the newest one is trusted.
    except (OSError, ValueError) as error:
        raise InvalidArgument(f"{path} cannot be read: {error}") from None


class NodeTrust:
    """The listed keys and the newest CA, and the open connections of nodes and operators."""

    def __init__(self) -> None:
        self.table = OPEN
        self._own = Identity(frozenset())
        self._connections: dict[Any, None] = {}
        self._outgoing: dict[Any, IDelayedCall] = {}  # those of removed machines, until the grace period ends

    def update(self, table: Table, own: Identity) -> None:
        """Apply a table, also to open connections. `own` has this process's key, and its direct issuer."""
        self.table, self._own = table, own
        for transport in list(self._connections):
            if self.fault(transport.identity):
                self._shut_out(transport)

    def fault(self, identity: Identity) -> str:
        """Return why a certificate with a valid chain does not count, or "" if it does."""
        # A removed machine may force a new cluster. Its key is no longer listed, but its server must still reach its
        # own manager, so a process always accepts its own key.
        if identity.programs or identity.key == self._own.key or self.table.admits(identity):
            return ""
        return f"the certificate of {holder(identity.names)} is from a replaced CA, and its key is not listed"

    def is_removed(self, identity: Identity) -> bool:
        """Return whether this is the key of a former machine."""
        return identity.key in self.table.removed

    def opened(self, transport: Any) -> None:
        """Track a connection whose certificate counts now."""
        if not transport.identity.programs:
            self._connections[transport] = None

    def closed(self, transport: Any) -> None:
        """Forget a connection."""
        self._connections.pop(transport, None)
        if (timer := self._outgoing.pop(transport, None)) is not None and timer.active():
            timer.cancel()

    def _shut_out(self, transport: Any) -> None:
        del self._connections[transport]
        # A removed machine's groups may need its vote until they have replaced it, and it may still lead the managers.
        # So its Raft connections, and our own connections to it, get a grace period.
        is_needed = transport.factory.is_client or getattr(transport.protocol, "carries_raft", False)
        if is_needed and self.is_removed(transport.identity):
            self._outgoing[transport] = transport.factory.clock.callLater(GRACE_SECONDS, transport.abortConnection)
        else:
            transport.abortConnection()

    def facts(self) -> Status:
        """Return the fields in a node's status, if its machine lists keys."""
        if not self.table.machines:
            return {}
        issuer = min(self._own.issuers, default=b"")
        return {
            "ca": issuer.hex(),
            "newest_ca": (self.table.authority or issuer).hex(),
            "removed_connections": len(self._outgoing),
        }
