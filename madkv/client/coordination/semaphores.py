"""Semaphores: locks that a limited number of clients can hold at the same time. Pure, and shared by all clients.

Each client that waits for a place or has one owns a key below the name of the semaphore, which is bound to its lease.
The value begins with the token of the transaction that wrote it. Tokens grow in the order of the log. So a client has
a place if fewer than `count` keys have lower tokens: later clients cannot come before it, and earlier ones disappear at
some time. This is also the order in which clients get places.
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
    """A place in a semaphore. Its `name` is the key of this place."""

    def __init__(self, name: bytes, count: int, *options: Any) -> None:
        """See the `semaphore` method of the clients, and Lock for the other options. Raises InvalidArgument."""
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

    async def _take(self, ops: StoreOps, ends: float | None) -> bool:
        """Wait in the queue from the first call on. Return whether this client has a place now."""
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
                if await self._make_certain(self._grants[0], ops):
                    return True
            # The store has not answered for too long, or an operator has deleted the key.
            await self._give_back(self._grants[0], ops)
            if ends is not None and ops.now() > ends:
                return False

    async def _join(self, ops: StoreOps) -> None:
        """Get a lease, and write the key that is bound to it."""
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
        self._renew(grant)  # also while it waits


class AsyncSemaphore(AsyncLock, Semaphore):
    """A place in a semaphore as an `async with` block, in the Deferred client."""
