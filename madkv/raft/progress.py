"""The leader's view of one peer: replication progress and flow control."""

from collections import deque
from enum import Enum, auto
from typing import NamedTuple

import attrs


class Flow(Enum):
    """The replication mode for a peer."""

    PROBE = auto()
    """One Append at a time, until the peer accepts one and so reveals where the logs match."""
    REPLICATE = auto()
    """Pipelined Appends, up to the end of the batch and the limit on bytes in flight."""
    SNAPSHOT = auto()
    """The peer needs compacted entries. It receives a snapshot, and no entries until that is installed."""


@attrs.define
class Progress:
    """One peer's progress. `match_index` never decreases within a term, and is always below `next_index`."""

    next_index: int
    match_index: int = 0
    flow: Flow = Flow.PROBE
    is_waiting: bool = False
    """In PROBE: whether a probe is outstanding, that is, neither answered nor presumed lost."""
    probe_bytes: int = 0
    """The size of the entries in the latest probe."""
    heard_tick: int = 0
    """The leader's tick count when this peer last responded or was added."""
    acked_round: int = 0
    """The latest heartbeat round that the peer has acknowledged."""
    snapshot_index: int = 0
    """In SNAPSHOT: the snapshot's last index; 0 until storage has opened the snapshot."""
    _in_flight: deque[tuple[int, int]] = attrs.Factory(deque)  # (last index, bytes), oldest first
    in_flight_bytes: int = 0

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Record that entries up to `last_index` were sent."""
        if self.flow is Flow.PROBE:
            self.is_waiting = True
            self.probe_bytes = size_bytes
            return
        self.next_index = last_index + 1
        self._in_flight.append((last_index, size_bytes))
        self.in_flight_bytes += size_bytes

    def acknowledged(self, match_index: int) -> bool:
        """Record that the peer's log matches up to `match_index`. Return False if that was already known."""
        if match_index <= self.match_index:
            # The reply to an empty probe does not advance the match index, but it does complete the probe.
            if self.flow is Flow.PROBE and match_index == self.match_index and self.next_index == match_index + 1:
                self.replicate()
            return False
        self.match_index = match_index
        self.next_index = max(self.next_index, match_index + 1)
        while self._in_flight and self._in_flight[0][0] <= match_index:
            self.in_flight_bytes -= self._in_flight.popleft()[1]
        if self.flow is Flow.PROBE or (self.flow is Flow.SNAPSHOT and match_index >= self.snapshot_index):
            self.replicate()
        return True

    def refused(self, previous_index: int, next_index: int) -> bool:
        """Probe from `next_index`, since the peer rejected `previous_index`. Return False if the rejection is stale."""
        if previous_index <= self.match_index or self.flow is Flow.SNAPSHOT:
            return False
        if self.flow is Flow.PROBE and previous_index != self.next_index - 1:
            return False
        self.probe(max(self.match_index + 1, min(next_index, previous_index)))
        return True

    def probe(self, next_index: int) -> None:
        """Switch to PROBE, starting at `next_index`."""
        self._change(Flow.PROBE)
        self.next_index = next_index

    def replicate(self) -> None:
        """Switch to REPLICATE, continuing after `match_index`."""
        self._change(Flow.REPLICATE)
        self.next_index = self.match_index + 1

    def snapshot(self) -> None:
        """Switch to SNAPSHOT, because the entry at `next_index` has been compacted."""
        self._change(Flow.SNAPSHOT)

    def _change(self, flow: Flow) -> None:
        self.flow = flow
        self.is_waiting = False
        self.snapshot_index = 0
        self._in_flight.clear()
        self.in_flight_bytes = 0


class VoterSet(NamedTuple):
    """The leader's view of one set of voters. A joint configuration has two."""

    peers: list[Progress]
    has_leader: bool
    """Whether the leader itself is in the set."""
