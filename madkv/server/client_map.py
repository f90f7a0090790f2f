"""What a server knows about the partition map of one client, and when it tells the client to fetch a newer one."""

from twisted.internet.interfaces import IReactorTime

from madkv.errors import MadKVError, NotLeader, WrongPartition
from madkv.server.context import ServerContext
from madkv.server.stale_map import StaleMapDetector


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
            raise WrongPartition("nodes have moved or joined: ask a manager for the partition map", service.epoch)

    def error_for(self, refusal: MadKVError) -> MadKVError:
        """Return the error to respond with when the replica has rejected a request.

        That is the replica's own error, unless the client seems to look for the leader at an outdated address.
        """
        service = self._service
        if isinstance(refusal, NotLeader) and service.ownership is not None:
            epoch = service.ownership().epoch
            return self._detector.answer(refusal, self._seconds(), epoch, service.since_leader_contact)
        return refusal
