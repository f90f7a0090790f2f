"""Detects split brain after `madkv start --alone`: machines of the former cluster that are still running.

Such a machine may be part of a majority that was only paused or partitioned, and may accept writes that this store
never sees. It exits if it contacts this store, whose nodes respond to its PeerHello with Removed. But it may run an
older version, or not know this store's address. So the managers also poll the former addresses, and report what they
find.

A poll never stops a machine. Otherwise, forcing a new cluster from a copy of a directory, as in a recovery drill, could
shut down the original.
"""

from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger

from madkv.limits import REPLICAS_MAX
from madkv.manager.cluster_state import ClusterState
from madkv.model.addresses import Address

POLL_SECONDS = 10.0
REPORT_SECONDS = 3 * POLL_SECONDS
"""How long a machine is reported after it was last seen."""


@attrs.define(eq=False)
class FormerClusters:
    """One manager's record of the former clusters' machines that it has seen running."""

    log = Logger()

    _reactor: Any
    state: ClusterState
    _probe: Callable[[Address], Deferred[Any]]
    """A function that sends Hello to an address, and passes the cluster id in the response to `recognise`."""
    _seen_at: dict[str, float] = attrs.field(init=False, factory=dict)
    _next_poll: IDelayedCall | None = attrs.field(init=False, default=None)
    _probes: list[Deferred[Any]] = attrs.field(init=False, factory=list)

    def recognise(self, cluster: str, where: str) -> bool:
        """Return whether `cluster` is a former cluster of this store. If so, record that one of its nodes is running at
        `where`.
        """
        if cluster not in self.state.former:
            return False
        self._seen_at = {each: self._seen_at[each] for each in self.running[:REPLICAS_MAX]}
        if where not in self._seen_at:
            line = "the former cluster {cluster} is running at {where}, and may have writes that this store lacks"
            self.log.warn(line, cluster=cluster, where=where)
        self._seen_at[where] = self._reactor.seconds()
        return True

    @property
    def running(self) -> list[str]:
        """The addresses at which a former cluster was seen recently."""
        since = self._reactor.seconds() - REPORT_SECONDS
        return sorted(where for where, at in self._seen_at.items() if at >= since)

    def start_polling(self) -> None:
        """Poll the former addresses from now on, if there are any. This is idempotent."""
        if self._next_poll is None and self.state.former_addresses:
            self._poll()

    def stop(self) -> None:
        """Stop polling."""
        if self._next_poll is not None and self._next_poll.active():
            self._next_poll.cancel()
        for probe in self._probes:
            probe.cancel()

    def _poll(self) -> None:
        self._next_poll = self._reactor.callLater(POLL_SECONDS, self._poll)
        unused = self.state.former_addresses - set(self.state.addresses.values())
        self._probes = [self._probe(address) for address in sorted(unused)]
        for probe in self._probes:
            probe.addErrback(lambda failure: failure.trap(CancelledError))
