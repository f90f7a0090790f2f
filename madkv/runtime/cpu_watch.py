"""Tells the operator when a process lacks CPU time.

It has a timer of its own, because a replica may have none: a sole voter that serves only reads needs no ticks.
"""

import time
from math import inf

from twisted.application.internet import TimerService
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from madkv.replica.cpu_shortage import SustainedCpuShortage
from madkv.replica.disk_delay import LOG_EVERY_SECONDS

SAMPLE_SECONDS = 2.03
"""Not a multiple of 0.1 s, the usual period of a CPU quota. Otherwise every sample could fall into its start."""


class CpuWatch(TimerService):
    """Warns when a busy process's timer is often late. It warns again only after a long calm period."""

    log = Logger()

    def __init__(self, clock: IReactorTime) -> None:
        super().__init__(SAMPLE_SECONDS, self._sample)
        self.clock = self._clock = clock
        self._shortage = SustainedCpuShortage()
        self._started_at = 0.0
        self._cpu_seconds = 0.0
        self._starved_at = -inf

    def startService(self) -> None:
        """Start sampling."""
        self._started_at = self._clock.seconds()
        super().startService()

    def _sample(self) -> None:
        now = self._clock.seconds()
        late_seconds = (now - self._started_at) % SAMPLE_SECONDS
        used_seconds = time.process_time() - self._cpu_seconds
        self._cpu_seconds += used_seconds
        self._shortage.timer_fired(late_seconds, busy_share=used_seconds / SAMPLE_SECONDS)
        if not self._shortage.is_starved:
            return
        if now - self._starved_at >= LOG_EVERY_SECONDS:
            self.log.warn("this process cannot keep up with the calls, so they are slowed down: give it more CPU")
        self._starved_at = now
