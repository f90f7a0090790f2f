"""What a server knows about the partition map of one client, and when it tells the client to fetch a newer one."""

from collections.abc import Callable

from twisted.internet.interfaces import IReactorTime

from madkv.errors import MadKVError, NotLeader, WrongPartition
from madkv.server.context import ServerContext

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

NO_KEY = b""
"""The key of a read that only serves to confirm the leadership."""


class ClientMap:
    """Tracks the partition map of the client of one connection."""

    def __init__(self, service: ServerContext, clock: IReactorTime) -> None:
        self._service = service
        self._seconds = clock.seconds
        self._detector = StaleMapDetector()
        self.epoch = service.epoch
        """The epoch of the client's map. It is a guess unless the client's Hello had one."""

    def announce_new_map(self) -> None:
        """Raise WrongPartition once, so that the client refreshes its map while this server is still reachable.

        A client that knows only one machine could not find the others once that machine had failed.
        """
        service = self._service
        if self.epoch and not service.may_announce_map():
            return
        known, self.epoch = self.epoch, service.epoch
        if 0 < known < service.epoch:
            raise WrongPartition(f"nodes have moved or joined: ask a manager for the map of epoch {service.epoch}")

    def error_for(self, refusal: MadKVError) -> MadKVError:
        """Return the error to respond with when the replica has rejected a request.

        That is the replica's own error, unless the client seems to look for the leader at an outdated address.
        """
        service = self._service
        if isinstance(refusal, NotLeader) and service.is_clustered:
            epoch = service.fsm.ownership.epoch
            return self._detector.answer(refusal, self._seconds(), epoch, service.since_leader_contact)
        return refusal

    def lost_leadership(self, read: object) -> MadKVError | None:
        """Interpret the result of a read that only serves to confirm the leadership. Return its error, or None.

        WrongPartition is no error here, because the group need not own the key of such a read.
        """
        if isinstance(read, MadKVError) and not isinstance(read, WrongPartition):
            return self.error_for(read)
        return None


class StaleMapDetector:
    """Detects a client whose map is stale because the leader has moved.

    A client refreshes its map when a group rejects a key with a newer epoch. If only an address has changed, no key is
    rejected: the followers redirect the client to the leader, it fails to connect to the old address, and it comes
    back. A follower that still hears from that leader therefore briefly rejects such a client's requests with the newer
    epoch. The requests are not executed, and the client retries them.
    """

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
            return WrongPartition(
                f"the leader, replica {refusal.leader}, may have moved: ask a manager for the map of epoch {epoch}"
            )
        if self._rejecting_since is not None or refusal.leader != self._leader or away >= BACK_SECONDS_MAX:
            self._leader, self._redirected_at, self._rejecting_since = refusal.leader, now, None
        return refusal
