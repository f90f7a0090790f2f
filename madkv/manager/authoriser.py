"""The access checks of a connection to a manager."""

from collections.abc import Callable, Collection

from madkv.errors import Busy, Rejected, Unauthorized
from madkv.model.partitions import group_name
from madkv.rpc.authoriser import CommandAuthoriser, GuardedService
from madkv.rpc.needs import Need
from madkv.rpc.protocol import BoxProtocol
from madkv.tls import check_claim, check_joining


class ManagerAuthoriser(CommandAuthoriser):
    """Decides which commands a client may send, and which nodes it may speak for."""

    def __init__(self, connection: BoxProtocol, service: GuardedService, is_table_current: Callable[[], bool]) -> None:
        super().__init__(connection, service)
        self._is_table_current = is_table_current

    def check_command(self, need: Need, command: bytes) -> None:
        """Raise Rejected unless the client may send a command, or Busy if this manager cannot tell.

        A lagging manager's table may predate a program's invitation, so its refusal must not be final.
        """
        try:
            super().check_command(need, command)
        except Unauthorized as refusal:
            if need is Need.ADMISSION and not self._is_table_current():
                raise Busy(f"this manager has no leader, or is catching up. As far as it knows, {refusal}") from None
            raise

    def check_registration(self, partition: int, replica: int) -> None:
        """Raise Rejected, and log it, unless the certificate belongs to this server."""
        # A sole replica's certificate may carry either name.
        group = group_name(partition)
        names = [f"{group}.{replica}", *([group] if replica == 0 else [])]
        self._check_names("the registration", check_claim, *names)

    def check_join(self, manager: str) -> None:
        """Raise Rejected, and log it, unless the client may join as the machine of this manager."""
        self._check_names("the machine", check_joining, manager)

    def check_listed(self, machines: Collection[bytes]) -> None:
        """Raise Rejected unless the client's key is one of these. An operator's certificate is not enough."""
        identity = self._connection.identity
        if identity is None or identity.key not in machines:
            raise Rejected("only a listed machine gets the key of the CA")

    def _check_names(self, what: str, check: Callable[..., None], *nodes: str) -> None:
        try:
            check(self._connection.certified, *nodes)
        except Rejected as refusal:
            self._log_refusal(what, refusal)
            raise
