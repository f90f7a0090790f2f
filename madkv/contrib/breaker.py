"""The circuit breaker that makes the backends fail fast during an outage. No I/O: the caller passes the time.

Each partition has a circuit, which is normally closed. After a call has timed out, the caller probes the store, and
`is_outage` decides whether to open the circuit. While it is open, calls fail at once, except that now and then one of
them probes the partition again. If that probe is answered, the circuit closes, and the call proceeds.

There is no lock. If threads race, at worst several of them probe.
"""

Partition = int | None
"""A partition's number. None stands for the whole store, if the client has no partition map."""

PROBE_INTERVAL_SECONDS = 0.3
"""How long after a failed probe the next one is due."""
PROBE_SHARE = 0.1
"""A probe's time limit, as a fraction of the time since the last probe failed.

A busy site probes every PROBE_INTERVAL_SECONDS, and so for 30 ms each time. Where calls are rare, a probe gets longer.
"""
PROBE_SECONDS_MAX = 0.5
FIRST_PROBE_SECONDS_MIN = 0.25
"""The probe that follows a timeout is more patient, because it must not take a slow store for an unreachable one."""
STALE_SECONDS = 0.9
"""While one call is probing, the others fail at once. If the last failed probe is older than this, they probe too."""
ELECTION_SECONDS_MAX = 3.0
"""How long an election may take. If most of a partition's replicas are up, a shorter timeout is not an outage."""


def first_probe_seconds(waited_seconds: float) -> float:
    """Return the time limit of the probe that follows a timeout."""
    return min(max(FIRST_PROBE_SECONDS_MIN, PROBE_SHARE * waited_seconds), PROBE_SECONDS_MAX)


def is_outage(waited_seconds: float, is_answered: bool, responding_share: float) -> bool:
    """Return whether a timeout was an outage, rather than a slow call or an election.

    `is_answered` and `responding_share`, the fraction of the replicas that are up, are the findings of the probe.
    """
    return not is_answered and (responding_share <= 0.5 or waited_seconds >= ELECTION_SECONDS_MAX)


class CircuitBreaker:
    """The circuits of one store."""

    def __init__(self) -> None:
        self.failed_at: dict[Partition, float] = {}
        """The open circuits, each with the time at which its last probe failed."""
        self._probing_until: dict[Partition, float] = {}

    def open(self, partition: Partition, now: float) -> None:
        """Record a failed probe."""
        self.failed_at[partition] = now

    def close(self, partition: Partition) -> None:
        """Record an answered probe."""
        self.failed_at.pop(partition, None)

    def admit(self, partition: Partition, now: float) -> float | None:
        """Return None if a call may proceed, 0 if it must fail, or else the seconds for which it must probe first."""
        if (failed_at := self.failed_at.get(partition)) is None:
            return None
        age, is_probing = now - failed_at, now < self._probing_until.get(partition, now)
        if age < (STALE_SECONDS if is_probing else PROBE_INTERVAL_SECONDS):
            return 0.0
        seconds = min(PROBE_SHARE * age, PROBE_SECONDS_MAX)
        self._probing_until[partition] = now + seconds
        return seconds
