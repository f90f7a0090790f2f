"""Detects a client whose partition map is stale because the leader has moved, and makes it refresh the map.

A client refreshes its map when a group rejects a key with a newer epoch. If only an address has changed, no key is
rejected: the followers redirect the client to the leader, it fails to connect to the old address, and it comes back. A
follower that still hears from that leader therefore briefly rejects such a client's requests with the newer epoch. The
requests are not executed, and the client retries them.
"""

from collections.abc import Callable

from madkv.errors import MadKVError, NotLeader, WrongPartition

FIRST_EPOCH = 1
"""The epoch of the initial map, in which no node has moved yet."""
BACK_SECONDS_MIN = 0.1
"""A request that arrives sooner than this after a redirect was pipelined with the previous one, so it does not mean
that the client has come back.
"""
BACK_SECONDS_MAX = 10.0
"""A request that arrives later than this is unrelated to the redirect."""
TELL_SECONDS = 0.3
"""How long a client is rejected with the newer epoch. One rejection is not enough: not every request triggers a
refresh.
"""


class StaleMapDetector:
    """Tracks where a follower has redirected the client of one connection."""

    __slots__ = ("_leader", "_redirected_at", "_rejecting_since")

    def __init__(self) -> None:
        self._leader: int | None = None
        self._redirected_at = 0.0  # when the client was redirected to that leader
        self._rejecting_since: float | None = None  # when its requests started being rejected with the newer epoch

    def answer(self, refusal: NotLeader, now: float, epoch: int, since_contact: Callable[[], float]) -> MadKVError:
        """Return the error to respond with: `refusal`, or WrongPartition if the client's map appears to be stale.

        `epoch` is the group's epoch. `since_contact` returns the seconds since this replica last heard from the leader.
        """
        if epoch <= FIRST_EPOCH or refusal.leader is None:
            return refusal
        away = now - self._redirected_at
        is_back = refusal.leader == self._leader and BACK_SECONDS_MIN <= away < BACK_SECONDS_MAX
        if self._rejecting_since is None and is_back and since_contact() < away:
            self._rejecting_since = now
        if self._rejecting_since is not None and now < self._rejecting_since + TELL_SECONDS:
            why = f"the leader, replica {refusal.leader}, may have moved: ask a manager for the partition map"
            return WrongPartition(why, epoch)
        if self._rejecting_since is not None or refusal.leader != self._leader or away >= BACK_SECONDS_MAX:
            self._leader, self._redirected_at, self._rejecting_since = refusal.leader, now, None
        return refusal
