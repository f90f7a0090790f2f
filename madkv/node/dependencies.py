"""The I/O of one replica, which its node's environment supplies."""

from collections.abc import Callable
from typing import Any

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from madkv.node.transport.peers import PeerLinks
from madkv.replica.disk import Disk
from madkv.replica.interfaces import Readers, Tuning


@attrs.frozen
class Dependencies:
    """A replica's I/O and other injected dependencies."""

    storage: Any
    """A DurableStorage, or its in-memory equivalent."""
    pairs: Any
    """OverlaidPairs on top of `storage`, or a MemoryStore."""
    disk: Disk
    draw: Callable[[int], int]
    tuning: Tuning
    links: Callable[..., Any] = PeerLinks
    """The PeerLinks factory."""
    close_disk: Callable[[], Deferred[None]] | None = None
    """Stops the threads of `disk` and `readers`; None if they have none."""
    readers: Readers | None = None
    is_scrubbed: bool = False
    """Whether `readers` scrub and preload the store. Only a real disk needs that."""
    in_thread: Callable[..., Deferred[Any]] = deferToThread
    """Runs a function with its arguments on another thread."""

    async def close(self) -> None:
        """Wait for the threads, and close the store."""
        if self.close_disk is not None:
            await self.close_disk()
        self.storage.close()
