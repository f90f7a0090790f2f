"""A manager's handlers for the rights table (`madkv.rights`).

Operators read the table, edit it, and write it back with the next version, which fails if another edit came first. So
no rule of editing is replicated, and only the finished table is in the log.
"""

from collections.abc import Awaitable, Callable

import attrs

from madkv.errors import InvalidArgument, Rejected
from madkv.levels import RIGHTS_LEVEL
from madkv.manager.cluster_state import ClusterState
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.rights import Table
from madkv.state.operations import SetRights
from madkv.wire import codec
from madkv.wire.boxes import Box


@attrs.frozen
class RightsKeeper:
    """Reads and replaces the table. The `async` methods take a request, and return the response fields."""

    _replica: Replica
    _state: ClusterState
    _require_level: Callable[[int, str], Awaitable[None]]
    _has_tls: bool
    _has_own_ca: bool
    """Whether this manager's machine issues certificates."""

    def initial(self) -> SetRights | None:
        """Return the entry that closes a new store with its own CA, if it is still needed.

        It precedes `Found`. Otherwise a crash between the two would leave a store that looks upgraded, and is open.
        """
        if self._has_own_ca and self._state.level >= RIGHTS_LEVEL and not self._state.rights.version:
            return SetRights(Table(1, is_closed=True, lists_keys=True))
        return None

    async def get(self, box: Box) -> bytes:
        """Handle GetRights. Raises NotLeader, Busy, Interrupted."""
        await result_of(self._replica.read, b"")
        state = self._state
        return codec.fields(rights=state.rights, own_ca=self._has_own_ca, level=state.level)

    async def set(self, box: Box) -> bytes:
        """Handle SetRights. Raises InvalidArgument, Rejected, NotLeader, Busy, Interrupted."""
        try:
            table = Table.decode(codec.take_blob(box, b"rights"))
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
        if not self._has_tls:
            raise Rejected("rights need TLS, because a program is known by its certificate: see docs/tls.md")
        await self._require_level(RIGHTS_LEVEL, "access control")
        await result_of(self._replica.read, b"")
        if table.version > self._state.rights.version + 1:
            raise InvalidArgument(f"the next version of the rights table is {self._state.rights.version + 1}")
        return codec.fields(done=await result_of(self._replica.propose, SetRights(table)))
