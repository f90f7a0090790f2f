"""The per-process state shared by all threads that use one blocking client.

It owns the topology, the connection pools, and the background thread with its locks, leases and live copies. Like
`madkv.client.io.pool`, it uses no mutex: singletons are published with `dict.setdefault`, and any thread that loses the
race discards its own instance.

The pools shrink to two calls' worth of connections within four seconds after a burst. If a `lease.put` or `set_value`
is interrupted or times out, the next write to its key waits for it, and so does any transaction, `put_many` or
`delete_range`.
"""

from __future__ import annotations

import _thread
import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from weakref import proxy, ref

from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.topology import KnownAddresses, Topology
from madkv.client.io.background import Background, BackgroundWrites
from madkv.client.io.event_loop import Loop
from madkv.client.io.fast_path import FastPath
from madkv.client.io.inherited import close_inherited
from madkv.client.io.pool import Pool, WatchPool, is_caller, next_serial
from madkv.client.io.system import Finalised, is_in_signal_handler, process_mark
from madkv.client.io.trimmer import Trimmer
from madkv.errors import Abandoned
from madkv.limits import CLOSE_SECONDS_MAX, POOL_IDLE_MIN


class SharedState(Finalised):
    """Everything that a blocking client has open in one process. After `close`, it reconnects on demand."""

    def __init__(
        self, addresses: KnownAddresses, new_loop: Callable[[], Loop], notice: Callable[[str], object]
    ) -> None:
        self.process = process_mark()
        self._new_loop = new_loop
        self._notice = notice
        self._topology = Topology(addresses)
        self._abandoned_sessions: dict[tuple[int, int], bytes | None] = {}  # see `Groups.abandoned_sessions`
        # A reference cycle would keep an unreferenced client's sockets open.
        self._new_path = partial(SharedState._open_path, proxy(self))
        self.pool = Pool(self._new_path)
        self.lease_puts = BackgroundWrites()
        self._trimmer: dict[None, Trimmer] = {}  # empty until the first burst
        self._watches: dict[ref[object], WatchPool] = {}
        self._backgrounds: dict[None, Background] = {}  # empty, or the head of a chain of `Background.successor`
        self._children: dict[object, SharedState] = {}
        self._is_used = False
        # The thread id and serial number of each open `with client:` block. A block that owns the client has no number.
        self._blocks: dict[object, tuple[int, int | None]] = {}
        # For each running `exit_block` call, whether its block is the last one, and that block's serial number.
        self._exiting: dict[FrameType, tuple[bool, int | None]] = {}

    def in_this_process(self) -> SharedState:
        """Return this object, or its replacement if the process has forked. All threads get the same replacement."""
        if self.process == process_mark():
            return self
        new = SharedState(self._topology.addresses, self._new_loop, self._notice)
        new._is_used = self._is_used
        close_inherited()
        return self._children.setdefault(new.process, new)

    def _open_path(self) -> FastPath:
        """Return a new FastPath, initialised with the client's current routing information."""
        if len(self.pool.taken) >= POOL_IDLE_MIN and not sys.is_finalizing():
            self._trimmer.setdefault(None, Trimmer(self.pool)).start()
        return self._path(self._notice)

    def _path(self, notice: Callable[[str], object]) -> FastPath:
        self._is_used = True
        loop = self._new_loop()
        # `close` shuts down the connections of an abandoned loop, which must not be reported as an outage.
        calls = CallsInFlight(loop, self._topology, None, lambda line: loop.is_abandoned or notice(line))
        calls.abandoned_sessions = self._abandoned_sessions
        return FastPath(loop, calls)

    def watch_pool(self, watch: object) -> WatchPool:
        """Return the pool of a watch. It is dropped when `watch` is garbage-collected."""
        pool = self._watches.get(ref(watch))
        return pool or self._watches.setdefault(ref(watch, self._watches.pop), WatchPool(self._new_path))

    # --- The background thread ----------------------------------------------------------------------------------------

    def background(self, timeout: float | None) -> Background:
        """Return the background thread, starting it on first use. `timeout`, if set, limits its waits for servers."""
        if sys.is_finalizing():
            raise Abandoned("the interpreter is shutting down, and runs no background thread any more")
        slot = self._background_slot()
        if (background := slot.get(None)) is None:
            self._finalise = partial(_close_soon, slot)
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

        Within that call, `close` is limited to what the block owns, and does nothing if another block is still open.
        """
        blocks, thread = self._blocks.copy(), _thread.get_ident()
        # Fall back to another thread's block, since a generator may have moved between threads. There may be no block
        # at all if it was entered before a fork.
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
        self._topology = Topology(self._topology.addresses)
        if since is None:
            for pool in self._watches.copy().values():
                if pool.reader != _thread.get_ident() or is_in_signal_handler():
                    pool.stopped_reader = pool.reader
                pool.close(0.0)
        if (background := self._background_slot().get(None)) is not None:
            background.close_since(since)
        if since is None:
            self.pool.close(CLOSE_SECONDS_MAX)
        else:
            self.pool.close_idle()
        if (trimmer := self._trimmer.get(None)) is not None:
            trimmer.finish()


def _current_slot(slot: dict[None, Background]) -> dict[None, Background]:
    while (background := slot.get(None)) is not None and background.is_closed:
        slot = background.successor
    return slot


def _close_soon(slot: dict[None, Background]) -> None:
    if (background := _current_slot(slot).get(None)) is not None:
        background.close_soon()
