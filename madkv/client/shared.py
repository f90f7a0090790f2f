"""The per-process state shared by all threads that use one blocking client.

It owns the topology, the connection pools, and the background thread with its locks, leases and live copies. Like
`madkv.client.io.pool`, it uses no mutex: singletons are published with `dict.setdefault`, and any thread that loses the
race discards its own instance.
"""

from __future__ import annotations

import _thread
import atexit
import sys
from _weakref import proxy, ref
from functools import partial

from madkv.client.core.inflight import CallsInFlight
from madkv.client.core.topology import KnownAddresses, Topology
from madkv.client.io.fast_path import FastPath
from madkv.client.io.pool import Pool, WatchPool, next_serial
from madkv.client.io.system import is_from_signal_handler, process_mark
from madkv.limits import CLOSE_SECONDS_MAX, POOL_IDLE_MIN

TYPE_CHECKING = False
if TYPE_CHECKING:  # importing `typing` would double the line client's start-up time
    from collections.abc import Callable, Container

    from madkv.client.io.background import Background
    from madkv.client.io.event_loop import Loop


class SharedState:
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
        self._new_path = partial(SharedState.new_path, proxy(self))
        self.pool = Pool(self._new_path)
        self._watches: dict[ref[object], WatchPool] = {}
        self._backgrounds: dict[None, Background] = {}  # empty, or the head of a chain of `Background.successor`
        self._children: dict[object, SharedState] = {}
        self._is_used = False
        self._blocks: list[Callable[[SharedState], None]] = []  # per open `with client:` block, how to close

    def in_this_process(self) -> SharedState:
        """Return this object, or its replacement if the process has forked. All threads get the same replacement."""
        if self.process == process_mark():
            return self
        new = SharedState(self._topology.addresses, self._new_loop, self._notice)
        new._is_used = self._is_used
        child = self._children.setdefault(new.process, new)
        if child is new:
            for pool in (self.pool, *self._watches.copy().values()):
                pool.close_inherited()
            if (background := self._background_slot().get(None)) is not None:
                background.close_sockets()
        return child

    def new_path(self) -> FastPath:
        """Return a new FastPath, which starts with all that the others have learnt about the store."""
        if len(self.pool.taken) >= POOL_IDLE_MIN:
            try:
                self.background(None)  # it closes the surplus connections after a burst
            except (OSError, RuntimeError) as error:  # the process is out of files or threads, or is exiting
                if is_from_signal_handler(error):
                    raise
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
        """Return the background thread, starting it on first use. Unless None, `timeout` limits its waits."""
        from madkv.client.io.background import Background

        slot = self._background_slot()
        if (background := slot.get(None)) is None:
            new = Background(self._path, self._notice, self.pool.trim)
            if (background := slot.setdefault(None, new)) is new:
                new.start_thread()
            else:
                new.close_sockets()
        if timeout is not None:
            background.calls.wait_timeout = timeout
        return background

    def _background_slot(self) -> dict[None, Background]:
        """Return the dict that holds the current background thread, or that will hold the next one."""
        slot = self._backgrounds
        while (background := slot.get(None)) is not None and background.is_closed:
            slot = self._backgrounds = background.successor
        return slot

    # --- Closing ------------------------------------------------------------------------------------------------------

    def enter_block(self) -> None:
        """Start a `with client:` block.

        If it is the client's first use, it owns the client. Otherwise it may be nested in other uses, for example in
        a helper function, and must not close what they depend on.
        """
        if self._blocks:
            close = self._blocks[0]  # the last block to exit closes the client on behalf of the first
        elif self._is_used:
            close = partial(SharedState.close, since=next_serial(), running=self.pool.in_use())
        else:
            close = SharedState.close
        self._is_used = True
        self._blocks.append(close)

    def exit_block(self) -> None:
        """Finish a `with client:` block."""
        try:
            close = self._blocks.pop()
        except IndexError:  # the block was entered before a fork
            close = partial(SharedState.close, since=next_serial())
        if not self._blocks:
            close(self)

    def close(self, since: int | None = None, running: Container[FastPath] = ()) -> None:
        """Close everything. Raises InUse in a signal handler that has interrupted a call.

        With `since`, keep whatever was opened before that serial, the calls on the `running` FastPaths, and the locks
        and leases of unfinished `with` statements.
        """

        def is_kept(serial: int, block_thread: object) -> bool:
            return since is not None and (serial < since or block_thread is not None)

        self.pool.check_not_interrupted()
        self._topology = Topology(self._topology.addresses)
        for pool in self._watches.copy().values():
            if not is_kept(pool.serial, None):
                if pool.reader != _thread.get_ident():
                    pool.stopped_reader = pool.reader
                pool.close(0.0)
        if (background := self._background_slot().get(None)) is not None:
            background.close(is_kept)
        self.pool.close(CLOSE_SECONDS_MAX, running)

    def __del__(self) -> None:
        if (background := self._background_slot().get(None)) is not None:
            background.close_soon()


@atexit.register  # registered at import time, so that it runs after the program's own exit handlers
def _at_exit() -> None:
    if (background := sys.modules.get("madkv.client.io.background")) is not None:
        background.close_all()
