"""How long a RaftCore waits, in ticks, and how much it sends, applies and keeps in memory."""

import attrs

MIB = 1024 * 1024

ELECTION_TICKS = 10
"""The shortest election time-out. Each one is random: from this value to twice this value, less one."""
CAMPAIGN_RETRY_TICKS = ELECTION_TICKS // 2
"""The shortest time-out after a PreVote without a majority, or after a refused vote."""
HEARTBEAT_TICKS = 2
IDLE_HEARTBEAT_TICKS = 4
"""The same while the group has nothing to do. A follower hears at least two heartbeats in its shortest time-out."""
COALESCED_TICKS_MAX = ELECTION_TICKS - IDLE_HEARTBEAT_TICKS
"""After so many ticks without a heartbeat, a follower counts the ticks one by one. If its process was stopped, it then
has time to read the heartbeats that wait in its sockets, and does not campaign."""
STARTUP_ELECTION_TICKS = HEARTBEAT_TICKS + 1
"""The shortest time-out of a replica that has just started. If the whole group was down, there is no leader to wait
for. If there is a leader, either its heartbeat arrives earlier, or the replicas that hear it refuse the PreVote."""
STALLED_TICKS = 2 * ELECTION_TICKS
"""A disk is late if it has work and has completed nothing for this long. Its replica should not lead if the other disks
are quicker."""
SLOW_TICKS_MAX = 20 * ELECTION_TICKS
"""The longest time that a commit may take on a disk that is only slow, about 12 s. Nothing waits longer for one."""

assert HEARTBEAT_TICKS * 3 <= ELECTION_TICKS
assert IDLE_HEARTBEAT_TICKS * 2 < ELECTION_TICKS and IDLE_HEARTBEAT_TICKS < COALESCED_TICKS_MAX


@attrs.frozen
class Bounds:
    """Limits that tests can lower. Sizes are in bytes, as `Entry.size_bytes` counts them."""

    append_bytes: int = MIB
    append_entries: int = 1024
    """Limits of one Append. The last entry is the one that reaches a limit, and may exceed `append_bytes`."""
    in_flight_bytes: int = 8 * MIB
    """Entries that were sent to one peer and are not acknowledged yet."""
    ready_bytes: int = MIB
    ready_entries: int = 2048
    """Limits of all Appends in one Ready. The last Append may exceed them. Reading an entry from the disk takes about 5
    us. Without these limits, a Ready for eight peers that are far behind could take longer than an election."""
    apply_bytes: int = MIB
    """Committed entries in one Ready."""
    tail_bytes_kept: int = 8 * MIB
    """The newest entries on disk that also stay in memory. At times there is up to a quarter more."""


DEFAULT_BOUNDS = Bounds()
