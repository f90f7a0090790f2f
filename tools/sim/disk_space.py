"""The last phase of a group's simulation: disks fill up and are freed, among crashes and network faults.

Each write has a key of its own, and a copy of it arrives late. A write that was refused must never take effect, and
one that was executed must never be reported as refused. Pipelined deletes meet backpressure, and must each
execute once.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any
from unittest.mock import patch

from twisted.internet.defer import ensureDeferred, gatherResults

from madkv.errors import OutcomeUnknown, OutOfSpace
from madkv.raft.progress import Flow
from madkv.replica import disk_work, full_disk
from madkv.replica.space import AMPLE_BYTES, REPORT_SECONDS_MAX
from madkv.storage.room import RESERVE_BYTES_MIN
from madkv.wire.transactions import encode_number
from madkv.wire.writes import DELETE, EXPIRE, PUT
from tools.sim.direct_client import DirectClient
from tools.sim.expiry import sleep
from tools.sim.group import Group, SimulatedReplica

EXHAUSTED, FULL, LOW, AMPLE = 0, RESERVE_BYTES_MIN // 2, RESERVE_BYTES_MIN * 3 // 2, 2 * AMPLE_BYTES
"""Amounts of free space."""
FAULTS = 12
PIPELINED_DELETES = 8
SMALL_BUDGET = patch.object(full_disk, "PIPELINED_BYTES_MAX", 8192)
"""Run the workload in this context, in which so few deletes exceed a session's share of the records."""
SMALL_FLUSHES = patch.object(disk_work, "TIGHT_FLUSH_ROWS", 3)
"""And in this one, in which so few rows must be flushed before more entries are applied."""


class OutOfSpaceWorkload:
    """Clients, and the faults that they run under."""

    def __init__(
        self, group: Group, first_client: int, faults: Sequence[Callable[[], None]], heal: Callable[[], None]
    ) -> None:
        self._group, self._world = group, group.world
        self._clients = [DirectClient(group, first_client + number, repeats_late=True) for number in range(2)]
        self._faults, self._heal = faults, heal
        self._is_struck = True
        self._keys = 0
        self._outcomes: dict[bytes, bool] = {}  # whether each write was executed

    async def run(self) -> None:
        """Inject the faults. Then check the outcomes, and what a healthy group does with some or all disks full."""
        rng, machines, client = self._world.rng, self._group.machines, self._clients[0]
        writing: list[Any] = [self._write_until_healed(each) for each in self._clients]
        await gatherResults([*map(ensureDeferred, (self._strike(), *writing))], consumeErrors=True)
        await self._leave_full(machines)
        assert await self._put(client) is not True, "a write was executed although all disks are full"
        with suppress(OutcomeUnknown, OutOfSpace):
            await client.write(EXPIRE, b"s", encode_number(1000))
            raise AssertionError("a TTL was admitted although all disks are full")
        with suppress(OutcomeUnknown):
            await client.write(DELETE, b"s")
        await self._leave_full(rng.sample(machines, (len(machines) - 1) // 2))
        while self._is_catching_up():  # A replica's room counts only once it has installed its snapshot.
            await sleep(self._world, 0.3)
        assert await self._put(client) is not False, "a write was refused although a majority has room"
        await self._leave_full([])
        for key, was_executed in self._outcomes.items():
            exists = await client.get(key) is not None
            assert exists == was_executed, f"{key!r} was {'written, but is missing' if was_executed else 'refused'}"

    def _is_catching_up(self) -> bool:
        """Return whether a replica that has room needs a snapshot."""
        leader, machines = self._group.leader, self._group.machines
        progress = leader.replica.core.progress if leader and leader.replica else {}
        behind = [machines[peer.replica] for peer, each in progress.items() if each.flow is Flow.SNAPSHOT]
        return any(machine.disk_image.free_bytes == AMPLE for machine in behind)

    async def _strike(self) -> None:
        rng, machines = self._world.rng, self._group.machines
        for _ in range(FAULTS):
            free_bytes = rng.choice((EXHAUSTED, FULL, FULL, LOW, AMPLE))
            for machine in rng.sample(machines, rng.choice((1, len(machines) // 2 + 1, len(machines)))):
                self._set(machine, free_bytes)
            rng.choice(self._faults)()
            await sleep(self._world, rng.choice((0.05, 0.3, 1.5)))
        self._is_struck = False
        self._heal()
        await self._leave_full([])

    def _set(self, machine: SimulatedReplica, free_bytes: int) -> None:
        self._world.note("disk space changed", lambda: f"{machine}: {free_bytes:,} bytes free")
        was_simulated, machine.disk_image.free_bytes = machine.disk_image.free_bytes is not None, free_bytes
        if machine.replica is not None and not was_simulated:
            machine.replica.space.check()

    async def _leave_full(self, full: Sequence[SimulatedReplica]) -> None:
        for machine in self._group.machines:
            self._set(machine, FULL if machine in full else AMPLE)
        await sleep(self._world, 2 * REPORT_SECONDS_MAX)

    async def _write_until_healed(self, client: DirectClient) -> None:
        while self._is_struck:
            await (self._delete_some(client) if self._world.rng.random() < 0.1 else self._put(client))
            await sleep(self._world, 0.2)

    async def _delete_some(self, client: DirectClient) -> None:
        """Delete the latest keys, if there are enough. Each delete must report whether its key was written."""
        if len(self._outcomes) > PIPELINED_DELETES:
            expected = dict(self._outcomes.popitem() for _ in range(PIPELINED_DELETES))
            with suppress(OutcomeUnknown):
                found = await client.delete_many(list(expected))
                assert found == expected, f"pipelined deletes returned {found} instead of {expected}"
                self._outcomes |= dict.fromkeys(expected, False)

    async def _put(self, client: DirectClient) -> bool | None:
        """Write a new key. Return whether that was executed, or None if that is unknown."""
        self._keys += 1
        key = b"s%d" % self._keys
        try:
            assert not await client.write(PUT, key, b"value"), f"{key!r} was written twice"
        except OutcomeUnknown:
            return None
        except OutOfSpace:
            self._world.counts["OutOfSpace"] += 1
            self._outcomes[key] = False
        else:
            self._outcomes[key] = True
        return self._outcomes[key]
