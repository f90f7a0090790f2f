"""Semaphores: locks that a limited number of clients can hold at once. No I/O; shared by all clients.

Each holder or waiter owns a key under the semaphore's name, attached to its lease. The value starts with the token of
the transaction that wrote it, and tokens increase in log order. A client holds a permit if fewer than `count` keys have
lower tokens: later clients cannot overtake it, and earlier ones eventually leave. Permits are therefore granted in FIFO
order.
"""

from typing import Any

from madkv.arguments import check_key
from madkv.client.coordination.locks import AsyncLock, Lock
from madkv.client.coordination.store_ops import StoreOps
from madkv.client.coordination.transactions import execute
from madkv.errors import InvalidArgument, shown
from madkv.wire.pages import PageRange
from madkv.wire.transactions import Change, Checks, encode_number

SUFFIX = b"/%016x"


class Semaphore(Lock):
    """A semaphore permit. Its `name` is the permit's own key."""

    def __init__(self, name: bytes, count: int, *options: Any) -> None:
        """See `BlockingClient.semaphore`, and Lock for the other options. Raises InvalidArgument."""
        super().__init__(name, *options)
        check_key(name + SUFFIX % 0)
        if not isinstance(count, int) or count < 1:
            raise InvalidArgument(f"count must be an integer above 0; it is {count!r}")
        self._semaphore = name
        self._count = count
        self._watched = name + b"/", name + b"0"  # the character after the slash

    @property
    def shown(self) -> str:
        """Its name in messages."""
        return f"the semaphore {shown(self._semaphore)}"

    async def _try_acquire(self, ops: StoreOps, deadline: float | None) -> bool:
        """Join the queue on the first call. Return whether this client now holds a permit."""
        while True:
            if not self._grants:
                await self._join(ops)
            entries: list[bytes] = []
            rest: PageRange | None = PageRange(*self._watched)
            while rest is not None:
                pairs, rest = await ops.page(rest)
                entries += [value for _, value in pairs]
            if self.entry in entries:
                earlier = [entry for entry in entries if entry < encode_number(self.token)]
                if len(earlier) >= self._count:
                    self._holder = earlier[0]
                    return False
                if await self._ensure_valid(self._grants[0], ops):
                    return True
            # The store was unreachable for too long, or an operator deleted the key.
            await self._discard(self._grants[0], ops)
            if deadline is not None and ops.now() > deadline:
                return False

    async def _join(self, ops: StoreOps) -> None:
        """Obtain a lease, and write this client's key attached to it."""
        await ops.ensure_map()
        last = self._semaphore + SUFFIX % (2**64 - 1)
        if len({group for group, _, _ in ops.subranges(self._watched[0], last)}) > 1:
            raise InvalidArgument(f"the keys of {self.shown} belong to several partitions: choose another name")
        grant = await self._grant(ops, self._watched[0])
        self._grants.append(grant)
        self.name = self._semaphore + SUFFIX % grant.number
        change = Change(self.name, self._value, grant.number, is_stamped=True)
        self.token = self._entry_token = (await execute(ops, Checks(), [change])).token
        self.entry = encode_number(self.token) + self._value
        self._renew(grant)  # even while waiting


class AsyncSemaphore(AsyncLock, Semaphore):
    """A semaphore permit as an asynchronous context manager, for the asyncio and Twisted clients."""
