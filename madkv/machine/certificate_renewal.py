"""Renews a `madkv start` machine's certificate daily, with `MachineCertificates.certify` in `madkv.pki`."""

import time
from collections.abc import Callable

from twisted.application.internet import TimerService

from madkv.node.process import Process
from madkv.tls import DAY_SECONDS

POLL_SECONDS = 1.0
"""The wall clock is polled because it can jump at any time, without notification, past the certificate's expiry."""


class Renewal(TimerService):
    """Reissues the certificate whenever the wall clock has moved by a day. New connections use it without a restart."""

    def __init__(self, process: Process, now: Callable[[], float] = time.time) -> None:
        super().__init__(POLL_SECONDS, self._renew_if_due)
        self.clock = process.reactor
        self._process = process
        self._now = now
        self._issued_at = now()

    def _renew_if_due(self) -> None:
        if abs(self._now() - self._issued_at) >= DAY_SECONDS:
            self._issued_at = self._now()
            self._process.reload_certificates()
