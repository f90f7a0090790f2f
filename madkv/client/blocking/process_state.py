"""The per-process state shared by all threads that use one blocking client.

It owns the routing table, the connection pool, and the background thread with its locks, leases and watches. Like
the pool, it uses no mutex. If two threads create the same object, each tries to publish its own with `dict.setdefault`,
and the loser of the race discards it.

A `lease.put` or `set_value` runs on the background thread, and continues there if its caller is interrupted or times
out. To keep writes in order, the next write to its key waits for it, and so does any transaction, `put_many` or
`delete_range`.
"""

import _thread
import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from weakref import proxy, ref

from madkv.client.blocking.background import Background, BackgroundWrites
from madkv.client.blocking.inherited import close_inherited
from madkv.client.blocking.pool import Pool, next_serial
from madkv.client.blocking.watches import Readers
from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.topology import KnownAddresses, RoutingTable
from madkv.client.io.event_loop import Loop
from madkv.client.io.fast_path import FastPath
from madkv.client.io.interrupts import is_caller, is_in_signal_handler
from madkv.client.io.system import process_mark
from madkv.errors import Abandoned
from madkv.limits import CLOSE_SECONDS_MAX
from madkv.model.partitions import PartitionMap


class ProcessState:
    """Everything that a blocking client has open in one process. After `close`, it reconnects on demand."""

    def __init__(
        self, addresses: KnownAddresses, new_loop: Callable[[], Loop], notice: Callable[[str], object]
    ) -> None:
        self.process = process_mark()
        self._new_loop = new_loop
        self._notice = notice
        self._routing_table = RoutingTable(addresses)
        self._abandoned_sessions: dict[tuple[int, int], bytes | None] = {}  # see `Groups.abandoned_sessions`
        # The pool gets only a weak reference, because a cycle would keep an unreferenced client's sockets open.
        self.pool = Pool(partial(ProcessState._path, proxy(self), notice))
        self.lease_puts = BackgroundWrites()
        self._watches: dict[ref[object], Readers] = {}
        # The first background thread, if any, under the key None, so that `setdefault` can publish it atomically. If
        # that thread is closed, `Background.successor` leads to the current one.
        self._backgrounds: dict[None, Background] = {}
        self._children: dict[object, ProcessState] = {}
        self._is_used = False
        # The thread id and serial number of each open `with client:` block. A block that owns the client has no number.
        self._blocks: dict[object, tuple[int, int | None]] = {}
        # For each running `exit_block` call, whether its block is the last one, and that block's serial number.
        self._exiting: dict[FrameType, tuple[bool, int | None]] = {}

    def __del__(self) -> None:
        # The attribute is missing if a signal handler has interrupted `__init__`.
        if (background := _current_slot(getattr(self, "_backgrounds", {})).get(None)) is not None:
            background.close_soon()

    def in_this_process(self) -> ProcessState:
        """Return this object, or its replacement if the process has forked. All threads get the same replacement."""
        if self.process == process_mark():
            return self
        new = ProcessState(self._routing_table.addresses, self._new_loop, self._notice)
        new._is_used = self._is_used
        close_inherited()
        return self._children.setdefault(new.process, new)

    def _path(self, notice: Callable[[str], object]) -> FastPath:
        self._is_used = True
        loop = self._new_loop()
        # `close` shuts down the connections of an abandoned loop, which must not be reported as an outage.
        calls = CallsInFlight(loop, self._routing_table, None, lambda line: loop.is_abandoned or notice(line))
        calls.abandoned_sessions = self._abandoned_sessions
        return FastPath(loop, calls)

    def unpooled_path(self) -> FastPath:
        """Return a new FastPath that issues no notices. The caller must close it."""
        return self._path(lambda line: None)

    @property
    def partition_map(self) -> PartitionMap | None:
        """The newest map that a manager has sent."""
        return self._routing_table.map

    def readers_of(self, watch: object) -> Readers:
        """Return the Readers of a watch. They are dropped when `watch` is garbage-collected."""
        return self._watches.get(ref(watch)) or self._watches.setdefault(ref(watch, self._watches.pop), Readers())

    # --- The background thread ----------------------------------------------------------------------------------------

    def background(self, timeout: float | None) -> Background:
        """Return the background thread, starting it on first use. `timeout`, if set, limits its waits for servers."""
        if sys.is_finalizing():
            raise Abandoned("the interpreter is shutting down, and runs no background thread any more")
        slot = self._background_slot()
        if (background := slot.get(None)) is None:
            new = Background(self._path, self._notice, self.lease_puts)
            if (background := slot.setdefault(None, new)) is new:
                new.start_thread()
            else:
                new.close_sockets()
        if timeout is not None:
            background.calls.wait_timeout = timeout
        return background

    def _background_slot(self) -> dict[None, Background]:
        """Return the dict that holds the current background thread, or that will hold the next one."""
        slot = self._backgrounds = _current_slot(self._backgrounds)
        return slot

    # --- Closing ------------------------------------------------------------------------------------------------------

    def enter_block(self) -> None:
        """Enter a `with client:` block.

        A block that is the client's first use owns the client. Any other block may be nested inside other uses, for
        example in a helper function, so it must not close the resources that those depend on.
        """
        since = next_serial() if self._is_used else None
        self._is_used = True
        self._blocks[object()] = _thread.get_ident(), since

    def exit_block(self, close_client: Callable[[], object]) -> None:
        """Exit a `with client:` block by calling the client's `close`, which a subclass may have overridden.

        That method takes no arguments, so the block is recorded under this frame, where `close` finds it. It then
        closes only what the block owns, or nothing if another block is still open.
        """
        blocks, thread = self._blocks.copy(), _thread.get_ident()
        # Normally this is the innermost block of the current thread. But a generator can enter a block in one thread
        # and leave it in another, so fall back to the latest block of any thread. If the block was entered before a
        # fork, this process has no record of it at all.
        own = [key for key in blocks if blocks[key][0] == thread] or [None, *blocks]
        _, since = self._blocks.pop(own[-1], (thread, next_serial()))
        try:
            self._exiting[sys._getframe()] = not self._blocks, since
            close_client()
        finally:
            self._exiting.pop(sys._getframe(), None)

    def close(self) -> None:
        """Close everything. Raises InUse if called from a signal handler that has interrupted a call.

        A block that does not own the client closes only the idle connections and its own locks, leases and live copies.
        """
        blocks = [block for frame, block in self._exiting.copy().items() if is_caller(frame)]
        is_last, since = blocks[-1] if blocks else (True, None)
        if not is_last:
            return
        self.pool.check_not_interrupted()
        self._routing_table = RoutingTable(self._routing_table.addresses)
        if since is None:
            for readers in self._watches.copy().values():
                if readers.last != _thread.get_ident() or is_in_signal_handler():
                    readers.stopped = readers.last
                readers.close()
        if (background := self._background_slot().get(None)) is not None:
            background.close_since(since)
        if since is None:
            self.pool.close(CLOSE_SECONDS_MAX)
        else:
            self.pool.close_idle()


def _current_slot(slot: dict[None, Background]) -> dict[None, Background]:
    while (background := slot.get(None)) is not None and background.is_closed:
        slot = background.successor
    return slot
