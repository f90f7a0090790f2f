"""Semaphores: locks that a limited number of clients can hold at once. No I/O; shared by all clients.

Each holder or waiter owns an entry attached to its lease. The entry's key consists of the semaphore's name, a slash and
the lease number. Its value starts with the token of the transaction that wrote it, and tokens increase in log order. A
client holds a permit if fewer than `count` entries have lower tokens. Later clients cannot overtake it and earlier ones
eventually leave, so permits are granted in FIFO order. Clients from earlier releases rely on this format and this rule.

A waiter cannot get a permit while its `count` nearest predecessors all remain, so it watches only their entries. A
release therefore wakes about `count` waiters, however long the queue is.
"""

import re
from typing import Any

from madkv.client.coordination.locks import NUMBER_BYTES, AsyncLock, Lock
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.transactions import execute
from madkv.errors import InvalidArgument, shown
from madkv.model.arguments import check_key
from madkv.wire.pages import PageRange
from madkv.wire.transactions import Change, ReadSet, decode_number, encode_number

SUFFIX = b"/%016x"
SUFFIX_PATTERN = re.compile(rb"/([0-9a-f]{16})")


class Semaphore(Lock):
    """A semaphore permit. It has the members of a Lock, and its `name` is the permit's own key."""

    def __init__(self, name: bytes | str, count: int, *options: Any) -> None:
        """See `BlockingClient.semaphore`, and Lock for the other options. Raises InvalidArgument."""
        super().__init__(name, *options)
        check_key(self.name + SUFFIX % 0)
        if not isinstance(count, int) or count < 1:
            raise InvalidArgument(f"count must be an integer above 0; it is {count!r}")
        self._semaphore = self.name
        self._resource_keys = [self.name + b"/"]  # the name itself may belong to another partition
        self._count = count

    @property
    def shown(self) -> str:
        """The semaphore's name, for use in messages."""
        return f"the semaphore {shown(self._semaphore)}"

    async def _try_acquire(self, ops: StoreOps, deadline: float | None) -> bool:
        """Join the queue on the first call. Return whether this client now holds a permit."""
        while True:
            if not self._grants:
                await self._join(ops)
            queue = await self._read_queue(ops)
            if (self.entry, self.name) in queue:
                earlier = queue[: queue.index((self.entry, self.name))]
                if len(earlier) >= self._count:
                    self._holder, self._holder_keys = earlier[0][0], [key for _, key in earlier[: self._count]]
                    keys = [self.name, *(key for _, key in earlier[-self._count :])]
                    self._watched = min(keys), max(keys) + b"\0"
                    return False
                if await self._ensure_valid(self._first_grant(), ops):
                    return True
            # The store was unreachable for too long, or an operator deleted the key.
            await self._discard(self._first_grant(), ops)
            if deadline is not None and ops.now() > deadline:
                return False

    async def _read_queue(self, ops: StoreOps) -> list[tuple[bytes, bytes]]:
        """Return the queue as (entry, key) pairs in token order. It includes this client's entry and all earlier ones.

        Lease numbers and tokens come from the same counter, so an entry's lease number is always below its token. This
        bounds the range to read, and distinguishes entries from other keys with the same prefix, such as locks and
        nested semaphores.
        """
        name, queue = self._semaphore, []
        rest: PageRange | None = PageRange(name + SUFFIX % 0, name + SUFFIX % self.token)
        while rest is not None:
            pairs, rest = await ops.page(rest)
            for key, entry in pairs:
                suffix = SUFFIX_PATTERN.fullmatch(key, len(name))
                if suffix and len(entry) >= NUMBER_BYTES and int(suffix[1], 16) < decode_number(entry[:NUMBER_BYTES]):
                    queue.append((entry, key))
        return sorted(queue)

    async def _join(self, ops: StoreOps) -> None:
        """Join the queue: obtain a lease, and write this client's entry attached to that lease."""
        await ops.ensure_map()
        first, last = self._semaphore + b"/", self._semaphore + SUFFIX % (2**64 - 1)
        if len({group for group, _, _ in ops.subranges(first, last)}) > 1:
            raise InvalidArgument(f"the keys of {self.shown} belong to several partitions: choose another name")
        grant = await self._grant(ops, first)
        self._grants.append(grant)
        self.name = self._semaphore + SUFFIX % grant.number
        change = Change(self.name, self._value, grant.number, is_stamped=True)
        self.token = (await execute(ops, ReadSet(), [change])).token
        self.entry = encode_number(self.token) + self._value
        self._renew(grant)  # even while waiting


class AsyncSemaphore(AsyncLock, Semaphore):
    """A semaphore permit as an asynchronous context manager, for the asyncio and Twisted clients."""
