"""Checks the pages of about one lookup a second that has not found its key.

A misplaced branch page hides thousands of keys behind records that are intact, and the scrub may not come by for a
day. Checking the path of every miss would cost more than the lookup, but such a page causes so many that a sample
soon finds it.
"""

from collections.abc import Callable
from functools import partial

import attrs
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.errors import Busy
from madkv.replica.interfaces import Readers
from madkv.storage.durable import DurableStorage
from madkv.storage.records import Damaged
from madkv.storage.views import TransactionView

PAUSE_SECONDS = 1.0


@attrs.define(eq=False, slots=False, kw_only=True)
class MissCheck:
    """Waits for a miss, checks it on a thread, and pauses. A store without misses has no timer."""

    _storage: DurableStorage
    _readers: Readers
    _clock: IReactorTime
    _found: Callable[[str], None]

    def __attrs_post_init__(self) -> None:
        self._call: IDelayedCall | None = None
        self._is_stopped = False

    def start(self) -> None:
        """Wait for the next miss."""
        self._storage.watch_misses(self._missed)

    def stop(self) -> None:
        """Start no further check."""
        self._is_stopped = True
        self._storage.watch_misses(None)
        if self._call is not None and self._call.active():
            self._call.cancel()

    def _missed(self, key: bytes) -> None:
        self._storage.watch_misses(None)
        self._call = self._clock.callLater(0, self._check, key)  # The lookup is still under way.

    def _check(self, key: bytes) -> None:
        if self._storage.damage:
            return
        try:
            view = self._storage.open_view()
        except Busy:
            self._call = self._clock.callLater(PAUSE_SECONDS, self.start)
            return
        self._readers.run(partial(view.check_path, key), partial(self._checked, view))

    def _checked(self, view: TransactionView, result: object) -> None:
        view.close()
        if self._is_stopped:
            return
        if isinstance(result, Damaged):
            self._found(str(result))
        else:  # Another error, such as a lack of file descriptors, says nothing about the data.
            self._call = self._clock.callLater(PAUSE_SECONDS, self.start)
