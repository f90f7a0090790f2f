"""A watch whose wait can end with the answer that nothing has changed.

Silence does not show that: the store may be slow, or unreachable. So when the time is up, each partition gets a request
that does not wait. Only its leader responds, through a linearizable read.
"""

from typing import TYPE_CHECKING

from madkv.client.coordination.group_watch import GroupWatch
from madkv.client.coordination.watches import Watch
from madkv.client.core.inflight import CallsInFlight
from madkv.wire.boxes import Box
from madkv.wire.pending_calls import Caller

if TYPE_CHECKING:
    from madkv.wire.pending_calls import Answered


class _NoMoreChanges(Exception):
    """Ends the wait for an item."""


class _Confirmation:
    """The progress of the partitions since `stop_waiting`."""

    def __init__(self) -> None:
        self.asked: set[GroupWatch] = set()
        """Those that were sent a request. The response to an earlier request may be older than `stop_waiting`."""
        self.confirmed: set[GroupWatch] = set()
        """Those that have responded with all of their changes."""


class PolledWatch[Item](Watch[Item]):
    """A watch whose `news` returns an empty list after `stop_waiting`, once the store has said that there is none."""

    _confirmation: _Confirmation | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether `news` waits for future changes."""
        return self._confirmation is None

    def stop_waiting(self) -> None:
        """Wait for no future changes, but still fetch all that were made before this call."""
        self._confirmation = _Confirmation()
        self._cancel_polls()

    def resume_waiting(self) -> None:
        """Undo `stop_waiting`."""
        self._confirmation = None

    async def news(self) -> list[Item]:
        """Return all buffered items. Wait until there is one, or all partitions have confirmed that there is none."""
        try:
            return await super().news()
        except _NoMoreChanges:
            return []

    async def _wait(self, calls: CallsInFlight) -> None:
        group_watches = self._watched.group_watches  # empty until the map is known
        if self._confirmation is not None and group_watches and self._confirmation.confirmed.issuperset(group_watches):
            raise _NoMoreChanges
        await super()._wait(calls)

    def _send(self, calls: CallsInFlight, connection: Caller, group_watch: GroupWatch, answered: "Answered") -> None:
        confirmation = self._confirmation
        if confirmation is None or group_watch in confirmation.confirmed:
            super()._send(calls, connection, group_watch, answered)
            return
        confirmation.asked.add(group_watch)
        command, fields = group_watch.request(may_wait=False)
        self._in_flight[group_watch] = calls.polls(group_watch.group, connection).post(command, fields, 0, answered)

    def _take(self, calls: CallsInFlight, group_watch: GroupWatch, response: Box) -> None:
        super()._take(calls, group_watch, response)
        confirmation = self._confirmation
        is_complete = group_watch.is_read and b"more" not in response
        if confirmation is not None and group_watch in confirmation.asked and is_complete:
            confirmation.confirmed.add(group_watch)
