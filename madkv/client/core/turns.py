"""The client side of turns, in which a leader briefly defers other writes to some keys (`madkv.server.txn.turns`)."""

from typing import Any

from madkv.client.core.groups import Groups
from madkv.errors import WrongPartition
from madkv.wire import codec
from madkv.wire.pending_calls import Caller
from madkv.wire.turns import Range, read_request, take_values


class Turns:
    """The turns of one transaction or scan, at most one per group."""

    def __init__(self, groups: Groups) -> None:
        self._groups = groups
        self.numbers: dict[int, int] = {}
        """Per group: the number that this client assigned to the turn."""

    async def values(self, keys: list[bytes], ranges: list[Range]) -> dict[bytes, bytes | None]:
        """Read keys atomically, and take a turn for `ranges`, if any.

        All keys must map to one group. Keys that it turns out not to own are missing from the result.
        """
        groups, first = self._groups, keys[0]
        group = groups.router.group_of(first)
        if ranges and group not in self.numbers:
            self.numbers[group] = next(groups.turns)
        turn = self.numbers.get(group, 0)

        async def attempt(caller: Caller) -> dict[bytes, bytes | None]:
            request: Any = read_request(caller.takes_writes, keys, turn, ranges)
            values: dict[bytes, bytes | None] | None = {} if request is None else None
            while values is None:
                values = take_values(await caller.call(*request), keys)
            return values

        try:
            return await groups.with_retries(group, lambda: first, attempt)
        except WrongPartition:
            return {}

    def release(self, but: int | None = None) -> None:
        """Release all turns, except the one in group `but`."""
        for group in [group for group in self.numbers if group != but]:
            turn = self.numbers.pop(group)
            caller = self._groups.ready_connection(group)
            if caller is not None and caller.takes_writes >= codec.TURN_VERSION:
                caller.send(codec.unanswered(codec.TURN, codec.integer(b"turn", turn)))
