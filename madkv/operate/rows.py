"""Checks the rows of a node's table of sessions, as its next start would read them. Pure."""

from madkv.errors import MadKVError
from madkv.levels import LEVEL_KEY, PREPARE_LIMITS, decode_level
from madkv.manager.placement import ClusterFSM
from madkv.node_id import is_node, parse_node
from madkv.ranges import Ownership
from madkv.state.leases import Leases, is_row
from madkv.state.prepared import PreparedTransactions
from madkv.state.session_rows import OWNERSHIP_KEY, TIME_KEY, decode_record, decode_session, decode_time, split_key
from madkv.storage.check import RowChecker


class ServerRows:
    """The rows of a server: sessions, their records, leases, the time, and what the group owns.

    Keeps the rows of leases and parts, and of the sessions only their numbers.
    """

    def __init__(self) -> None:
        self.sessions = 0
        self._indexes: set[int] = set()
        self._recorded: set[int] = set()
        self._leases: list[tuple[bytes, bytes]] = []
        self._parts: list[tuple[bytes, bytes]] = []

    def add(self, key: bytes, row: bytes) -> None:
        """Check the next row. Raises ValueError."""
        if key == TIME_KEY:
            decode_time(row)
        elif key == OWNERSHIP_KEY:
            Ownership.decode(row)
        elif key == LEVEL_KEY:
            decode_level(row)
        elif is_row(key):
            self._leases.append((key, row))
        elif PreparedTransactions.is_row(key):
            self._parts.append((key, row))
        else:
            index, sequence = split_key(key)
            if sequence is None:
                decode_session(row)
                self._indexes.add(index)
                self.sessions += 1
            else:
                decode_record(row)
                self._recorded.add(index)

    def finish(self, applied_index: int) -> None:
        """Check all rows together. Raises ValueError for a record without a session, a session that is newer than the
        data, and leases or parts of transactions that contradict each other."""
        Leases.of(self._leases)
        PreparedTransactions.of(self._parts, PREPARE_LIMITS)
        if lost := self._recorded - self._indexes:
            raise ValueError(f"a record belongs to session {min(lost)}, which does not exist")
        if self._indexes and max(self._indexes) > applied_index:
            raise ValueError(f"session {max(self._indexes)} was opened after entry {applied_index}")


class ManagerRows:
    """The rows of a manager: how the cluster was founded, and which disk belongs to which node."""

    def __init__(self) -> None:
        self.sessions = 0
        self._rows: list[tuple[bytes, bytes]] = []

    def add(self, key: bytes, row: bytes) -> None:
        """Check the next row. Raises ValueError."""
        self._rows.append((key, row))
        _restored([(key, row)])

    def finish(self, applied_index: int) -> None:
        """Check all rows together. Raises ValueError if they contradict each other."""
        _restored(self._rows)


def _restored(rows: list[tuple[bytes, bytes]]) -> None:
    try:
        ClusterFSM().restore(rows, 0)
    except MadKVError as error:
        raise ValueError(str(error)) from None


def rows_of(node: str) -> RowChecker | None:
    """Return the checker for the rows of a node; None for a name that is not a node's."""
    if not is_node(node):
        return None
    return ManagerRows() if parse_node(node).partition is None else ServerRows()
