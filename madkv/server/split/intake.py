"""The target's leader in a split: applies the source's records, and reports the handover. See `splitter`.

The target reports it, and not the source, because the managers know a registering server by its disk. Leftover replicas
of a cancelled split have the same names as the new target's, and must not be able to complete an attempt.
"""

from collections.abc import Awaitable, Callable

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from madkv.errors import Busy, InvalidArgument, OutOfSpace
from madkv.limits import MIB
from madkv.replica.proposals import result_of
from madkv.replica.replica import Replica
from madkv.state.operations import Ingest
from madkv.state.state_machine import StateMachine
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.handover import NUMBER, WIPE

SPARE_BYTES_MIN = 32 * MIB
"""The target takes no pairs with less spare space than this. Other partitions on its disks need the rest."""
PUBLISH_SECONDS_MAX, POLL_SECONDS = 2.0, 0.005


class Intake:
    """Serves Ingest."""

    def __init__(
        self,
        clock: IReactorTime,
        replica: Replica[StateMachine],
        register_now: Callable[[], None],
        raise_level: Callable[[int], Awaitable[object]],
    ) -> None:
        self._raise_level = raise_level
        self._clock, self._replica, self._fsm, self._register_now = clock, replica, replica.state_machine, register_now
        self._handed_over = 0  # the epoch of the last attempt whose records are all applied

    def report(self) -> dict[str, int]:
        """Return the fields for Register."""
        return {"handed_over": self._handed_over} if self._handed_over and not self._fsm.ownership.ranges else {}

    async def ingest(self, box: Box) -> bytes:
        """Apply a batch. A request without one only asks whether this replica is ready to do so.

        The response to the last batch waits until the group serves the keys, so that the source's clients find it
        ready. Raises InvalidArgument, Rejected, NotLeader, Busy, OutOfSpace, Interrupted.
        """
        replica, fsm = self._replica, self._fsm
        if not replica.leads:
            raise replica.not_leader()
        if not fsm.ownership.epoch:
            raise Busy("the new partition is starting")
        if b"epoch" not in box:
            return b""
        try:
            operation = Ingest(codec.take_integer(box, b"epoch"), codec.take_blob(box, b"records"))
        except ValueError as error:
            raise InvalidArgument(str(error)) from None
        level = max([record.numbers[2] for record in operation.records if record.kind == NUMBER], default=0)
        if level > fsm.level:  # `madkv finish-upgrade` has raised the source since this group began.
            await self._raise_level(level)
        replica.space.refresh()
        kinds = {record.kind for record in operation.records}
        is_wipe = kinds - {NUMBER} == {WIPE}
        if replica.space.group_spare_bytes() < SPARE_BYTES_MIN and not is_wipe:
            raise OutOfSpace("the machines of the new partition lack disk space")
        rest = await result_of(replica.propose, operation)
        if rest is False:
            return codec.fields(start_over=True)
        if box.get(b"last") == b"True":
            self._handed_over, deadline = operation.epoch, self._clock.seconds() + PUBLISH_SECONDS_MAX
            self._register_now()
            while fsm.ownership.epoch == operation.epoch and self._clock.seconds() < deadline:
                await deferLater(self._clock, POLL_SECONDS)
        return codec.fields(rest=rest)
