"""Decides when a replica's data file is preloaded (`madkv.storage.preload`), and holds long walks back meanwhile.

A walk announces each of its steps. Now and then, a thread estimates how many cache misses the rest of that walk would
cause. If a preload costs less, the walk waits for it: its own reads would take the disk's IOPS, and the pages that they
cache would break the preload's long reads into short ones.

The file is read only while a step is waiting, so a preload ends with its walk, even if a client just disappears.
"""

from collections.abc import Callable
from functools import partial
from math import inf
from pathlib import Path
from typing import Any

import attrs
from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.errors import Busy
from madkv.limits import KIB
from madkv.replica.interfaces import Readers
from madkv.state.read_plans import Span
from madkv.storage.durable import DurableStorage
from madkv.storage.preload import STEP_SECONDS, Preload, misses_to_pay_off, preload_bytes_max
from madkv.storage.views import TransactionView

HELD_BYTES_PER_SECOND = 512 * KIB
"""A walk goes on at this rate during a preload, so that none of its requests times out."""
HOLD_SECONDS_MAX = 5.0
IDLE_SECONDS = 5.0
"""A preload is abandoned if no step has waited for this long."""
ESTIMATE_EVERY_SECONDS = 1.0
REST_FACTOR = 4
"""After a preload, the next may begin once this multiple of its reading time has passed. That bounds the waste if the
kernel does not keep the pages.
"""


@attrs.define(eq=False, slots=False, kw_only=True)
class Preloader:
    """The preloads of one replica. Concurrent walks share one."""

    _storage: DurableStorage
    _readers: Readers
    _clock: IReactorTime
    _lock: Path
    _loaded: Callable[[], None]
    """Called when the whole file has been read."""

    def __attrs_post_init__(self) -> None:
        self.preload: Preload | None = None
        self._held: dict[Callable[[], None], IDelayedCall] = {}
        self._timer: IDelayedCall | None = None
        self._estimate_at = -inf
        self._steps = 0
        self._has_job = False
        self._is_stopped = False

    def hold(self, step: Span, resume: Callable[[], None]) -> bool:
        """Return whether this step of a walk must wait. Only then is `resume` called, and never before this returns."""
        if self._is_stopped:
            return False
        if self.preload is None and not self._has_job and not self._estimate(step):
            return False
        seconds = min(HOLD_SECONDS_MAX, step.size_bytes / HELD_BYTES_PER_SECOND)
        self._held[resume] = self._clock.callLater(seconds, self._release, resume)
        if not self._has_job:
            self._set_timer(0, self._advance)
        return True

    def stop(self) -> None:
        """Resume all walks, and read no more."""
        self._is_stopped = True
        self._release_all()
        if not self._has_job:
            self._finish()

    def _estimate(self, step: Span) -> bool:
        """Begin an estimate, if one is due. Return whether it has begun."""
        if self._clock.seconds() < self._estimate_at:
            return False
        self._estimate_at = self._clock.seconds() + ESTIMATE_EVERY_SECONDS
        try:
            view = self._storage.open_view()
        except Busy:
            return False
        self._has_job = True
        work = partial(self._open_if_cheaper, view, step, self._storage.file.used_bytes)
        self._readers.run(work, partial(self._estimated, view))
        return True

    def _open_if_cheaper(self, view: TransactionView, step: Span, file_bytes: int) -> Preload | None:
        """On a thread: return a preload if the file fits, and reading it costs less than the rest of the walk."""
        if file_bytes > preload_bytes_max():
            return None
        misses = misses_to_pay_off(file_bytes)
        if not view.would_miss(step.start, step.before, misses, self._readers.major_faults):
            return None
        return Preload(self._storage.file.path, file_bytes, self._lock)

    def _estimated(self, view: TransactionView, result: Any) -> None:
        view.close()
        if isinstance(result, Preload):  # If it is an error, the walk will report any damage.
            self.preload = result
            self._steps = 0
        self._advance()

    def _advance(self, result: object = None) -> None:
        self._has_job = False
        if self.preload is None or self._is_stopped or isinstance(result, Exception):
            self._finish()
        elif self.preload.is_done:
            self._estimate_at = self._clock.seconds() + REST_FACTOR * self._steps * STEP_SECONDS
            self._loaded()
            self._finish()
        elif not self._held:
            self._set_timer(IDLE_SECONDS, self._finish)
        elif not self.preload.take_lock():
            self._set_timer(STEP_SECONDS, self._advance)
        else:
            self._has_job = True
            self._steps += 1
            self._readers.run(self.preload.step, self._advance)

    def _finish(self) -> None:
        _cancel(self._timer)
        if self.preload is not None:
            self.preload.close()
            self.preload = None
        self._release_all()

    def _release_all(self) -> None:
        for resume in list(self._held):
            self._release(resume)

    def _release(self, resume: Callable[[], None]) -> None:
        if resume in self._held:
            _cancel(self._held.pop(resume))
            resume()

    def _set_timer(self, seconds: float, function: Callable[[], None]) -> None:
        _cancel(self._timer)
        self._timer = self._clock.callLater(seconds, function)


def _cancel(timer: IDelayedCall | None) -> None:
    if timer is not None and timer.active():
        timer.cancel()
