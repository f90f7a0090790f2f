"""Raft's timeouts, in ticks, and its limits on message, batch and cache sizes."""

import attrs

MIB = 1024 * 1024

ELECTION_TICKS = 10
"""Minimum election timeout. Each timeout is drawn at random from [ELECTION_TICKS, 2 * ELECTION_TICKS)."""
CAMPAIGN_RETRY_TICKS = ELECTION_TICKS // 2
"""Minimum timeout after a failed PreVote or a rejected vote."""
HEARTBEAT_TICKS = 2
IDLE_HEARTBEAT_TICKS = 4
"""Heartbeat interval of an idle group. A follower still receives two heartbeats per minimum election timeout."""
COALESCED_TICKS_MAX = ELECTION_TICKS - IDLE_HEARTBEAT_TICKS
"""After this many ticks without a heartbeat, a follower stops coalescing ticks and processes them one at a time. If its
process was paused, it then reads the heartbeats queued in its sockets instead of campaigning.
"""
STARTUP_ELECTION_TICKS = HEARTBEAT_TICKS + 1
"""Minimum election timeout after start-up. If the whole group was down, there is no leader to wait for. If there is a
leader, either its heartbeat arrives first or its followers reject the PreVote.
"""
STALLED_TICKS = 2 * ELECTION_TICKS
"""A disk is stalled if it has pending work and has completed none for this long. Its replica should not be the leader
if the other disks are faster.
"""
SLOW_TICKS_MAX = 20 * ELECTION_TICKS
"""The longest commit latency at which a disk counts as slow rather than hung, about 12 s. No timeout allows more than
this for a commit.
"""

assert HEARTBEAT_TICKS * 3 <= ELECTION_TICKS
assert IDLE_HEARTBEAT_TICKS * 2 < ELECTION_TICKS and IDLE_HEARTBEAT_TICKS < COALESCED_TICKS_MAX


@attrs.frozen
class Bounds:
    """Limits that tests can lower. Sizes are in bytes, as counted by `Entry.size_bytes`."""

    append_bytes: int = MIB
    append_entries: int = 1024
    """Limits per Append. The entry that reaches a limit is included, so `append_bytes` may be exceeded."""
    catch_up_bytes: int = MIB // 8
    """The size of the one Append in a Ready for a voter that has fallen behind, unless the writers add more."""
    in_flight_bytes: int = 8 * MIB
    """The flow-control window: the maximum size of the unacknowledged entries sent to one peer."""
    ready_bytes: int = MIB
    ready_entries: int = 2048
    """Limits on all Appends in one Ready; the last Append may exceed them. Reading an entry from disk takes about 5 us,
    so an unbounded Ready for eight lagging peers could outlast an election timeout.
    """
    apply_bytes: int = MIB
    """The limit on the size of the committed entries in one Ready."""
    tail_bytes_kept: int = 8 * MIB
    """The size of the in-memory cache of recently persisted entries. The cache may temporarily be a quarter larger."""
    doubt_ticks: int = 100 * ELECTION_TICKS
    """How long a replica that doubts its log holds up an election for a silent voter: a minute. See doubt.py."""


DEFAULT_BOUNDS = Bounds()
