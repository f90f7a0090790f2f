"""Compares a partition's replicas without a command. `digests` is the side of the replicas that are compared.

The comparison follows the scrub, so it keeps to the scrub's budget, and the two read each page from the disk once. Any
replica may drive it. When one begins a pass, the others begin their scrubs too, and whichever is ahead compares the
next range for all. Before a rebuild, the damaged replica compares the other copies in the same way, without pauses.
"""

import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from math import inf
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred, DeferredList, DeferredLock, succeed
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger

from madkv.errors import Busy, MadKVError, NotLeader
from madkv.limits import MARK_MIN, MARK_SECONDS_MAX
from madkv.model.addresses import Address
from madkv.model.node_id import NodeId
from madkv.model.status import Status
from madkv.node.dialling import Dialler, connect_to
from madkv.node.replica_host import ReplicaHost
from madkv.rpc.client import CONNECTION_ERRORS, RPCClientProtocol
from madkv.rpc.protocol import Priority
from madkv.server.digests import Digests
from madkv.wire import codec
from madkv.wire.boxes import Box
from madkv.wire.digests import Verdict, at_one_index, judge

COPIES_MIN = 3
"""With fewer copies, no majority could say which of two is wrong."""
IDLE_SECONDS = 10.0
"""Unused connections are closed after this long. A replica that has not answered is left out for as long."""
DISAGREEMENT_SECONDS = 30.0
"""The interval at which a range without an agreeing majority is compared again."""
ATTEMPTS, RETRY_SECONDS = 30, 1.0
"""How often a pass tries a range before it goes on without it, and the pause in between."""


class Comparer:
    """Compares single ranges, through the replicas' client ports. It needs no store of its own."""

    log = Logger()

    def __init__(self, node: Dialler) -> None:
        self._node, self._clock = node, node.reactor
        self.addresses: Mapping[int, Address] = {}
        """The client addresses of the group's replicas, by number."""
        self._voters: Collection[int] = ()
        self._lock = DeferredLock()
        self._connections: dict[int, RPCClientProtocol] = {}
        self._left_out: dict[int, float] = {}  # until when
        self._leader = 0
        self._disputed: bytes | None = None  # the start of a range without an agreeing majority
        self._closing: IDelayedCall | None = None
        self._rechecking: Deferred[object] = succeed(None)

    def follow(self, addresses: Mapping[int, Address], voters: Collection[int]) -> None:
        """Record the group's members, according to the managers."""
        self.addresses, self._voters = addresses, voters

    def stop(self) -> None:
        """Close the connections, and compare nothing again."""
        self._rechecking.cancel()
        self._close()

    @property
    def facts(self) -> Status:
        """The fields for Status."""
        return {"copies_disagree": self._disputed is not None}

    async def compare(self, start: bytes, replicas: Collection[int], *, is_bulk: bool = False) -> Verdict[int]:
        """Compare the range from `start` on, and blame the replicas that differ from a majority.

        `is_bulk` says that the other ranges follow without pauses. They are then large, because each costs a Raft
        round, which is slow in a busy group.

        Raises Busy unless a majority of the voters, including the leader, has compared equal.
        """
        async with self._lock:
            if self._closing is not None and self._closing.active():
                self._closing.cancel()
            try:
                return await self._compare(start, replicas, is_bulk)
            finally:
                if self._connections:
                    self._closing = self._clock.callLater(IDLE_SECONDS, self._close)

    async def _compare(self, start: bytes, replicas: Collection[int], is_bulk: bool) -> Verdict[int]:
        mark, now = MARK_MIN + int.from_bytes(os.urandom(7)), self._clock.seconds()
        asked = [number for number in sorted(replicas) if self._left_out.get(number, -inf) <= now]
        expecting = await self._ask_each(asked, step="expect_small", mark=mark, start=start)
        if is_bulk:  # Only the step for small ranges leaves out damaged replicas, so it comes first.
            expecting = await self._ask_each(expecting, step="expect", mark=mark, start=start)
        for leader in sorted(expecting, key=lambda number: number != self._leader):
            if await self._ask_each([leader], step="mark", mark=mark):
                self._leader = leader
                break
        else:
            raise Busy("no intact replica leads the group")
        verdict = judge(at_one_index(await self._ask_each(expecting, step="digest", mark=mark)), self._voters)
        if verdict.others and not verdict.has_majority:
            self._dispute(start)
            raise Busy("the other copies differ, and no majority agrees")
        if not verdict.has_majority:
            raise Busy("too few intact replicas respond")
        await self._ask_each(verdict.others, step="blame", mark=mark)
        if start == self._disputed:
            self._disputed = None
        if leader not in verdict.agreeing:  # A new replica would get its data from this one.
            raise Busy("the leader's copy has not compared equal")
        return verdict

    def _dispute(self, start: bytes) -> None:
        async def recheck() -> None:
            while self._disputed is not None:
                await deferLater(self._clock, DISAGREEMENT_SECONDS)
                if self._disputed is not None:
                    with suppress(Busy):
                        await self.compare(self._disputed, self.addresses)

        if self._disputed is None:
            line = "the copies of {group} differ, and no majority agrees: run `madkv compare`"
            self.log.error(line, group=self._node.setup.group)
            self._disputed = start
            self._rechecking.cancel()
            self._rechecking = Deferred.fromCoroutine(recheck())
            self._rechecking.addErrback(lambda failure: failure.trap(CancelledError))

    async def _ask_each(self, replicas: Collection[int], **arguments: object) -> dict[int, Box]:
        """Send one step to these replicas at once. Return the responses of those that have succeeded."""
        asking = [Deferred.fromCoroutine(self._ask(number, codec.fields(**arguments))) for number in replicas]
        outcomes: Any = await DeferredList(asking, consumeErrors=True)
        answers = {}
        for number, (is_answered, answer) in zip(replicas, outcomes, strict=True):
            if is_answered:
                answers[number] = answer
            elif not answer.check(*CONNECTION_ERRORS, MadKVError):
                answer.raiseException()
            elif not answer.check(NotLeader, Busy):
                self._left_out[number] = self._clock.seconds() + IDLE_SECONDS
        return answers

    async def _ask(self, number: int, fields: bytes) -> Box:
        connection = self._connections.get(number)
        if connection is None or not connection.open:
            if number not in self.addresses:
                raise Busy("it has left the group")
            to = NodeId(self._node.setup.partition, number)
            connection = await connect_to(self._node, to, self.addresses[number], 2 * MARK_SECONDS_MAX)
            connection.prioritise(Priority.JOB)
            self._connections[number] = connection
        response: Box = await connection.call(codec.COMPARE, fields)
        return response

    def _close(self) -> None:
        if self._closing is not None and self._closing.active():
            self._closing.cancel()
        while self._connections:
            self._connections.popitem()[1].abort()


@attrs.define(eq=False, slots=False, kw_only=True)
class ComparisonPass:
    """Keeps the comparison level with one replica's scrub."""

    _clock: IReactorTime
    _host: ReplicaHost
    _comparer: Comparer
    _digests: Digests

    def __attrs_post_init__(self) -> None:
        self._compared_to: bytes | None = b""  # None once the last range has been compared
        self._is_joining = False  # whether another replica has begun the pass that the scrub is about to begin
        self._own_expected_at = -inf
        self._digests.range_read.append(self._range_read)

    def _range_read(self, start: bytes, rest: bytes | None) -> None:
        """Count a range that this replica has hashed, whichever replica requested the digest."""
        if not start and self._host.scrub is not None and self._host.scrub.begin_soon():
            self._compared_to, self._is_joining = start, True
        if self._compared_to is not None and start <= self._compared_to:
            self._compared_to = rest and max(rest, self._compared_to)

    async def keep_up(self, position: bytes | None) -> None:
        """Compare the ranges before the scrub's position, which is empty at the start of a pass and None at its end."""
        if position == b"":
            self._compared_to, self._is_joining = self._compared_to if self._is_joining else b"", False
        attempts = 0
        while (start := self._compared_to) is not None and (position is None or start < position):
            replicas = self._running()
            is_possible = len(self._comparer.addresses) >= COPIES_MIN and len(replicas) > 1
            if not is_possible or self._host.storage.damage or attempts == ATTEMPTS:
                self._compared_to = position
                return
            if not self._is_another_comparing():
                with suppress(Busy):
                    await self._comparer.compare(start, replicas)
                self._own_expected_at = self._digests.expected_at
            if self._compared_to == start:
                attempts += 1
                await deferLater(self._clock, RETRY_SECONDS)

    def _running(self) -> list[int]:
        connected = self._host.links.connected | {self._host.member.replica: True}
        return [number for number in self._comparer.addresses if connected.get(number)]

    def _is_another_comparing(self) -> bool:
        at = self._digests.expected_at
        return at > self._own_expected_at and self._clock.seconds() - at < RETRY_SECONDS / 2
