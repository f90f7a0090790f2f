"""Notices that the operator's certificate files were replaced. Tools such as cert-manager send no signal."""

from collections.abc import Callable
from math import inf

from twisted.application.internet import TimerService
from twisted.internet.interfaces import IReactorTime

from madkv.model.backoff import Backoff
from madkv.system.small_files import versions_of
from madkv.tls import TLSFiles

POLL_SECONDS = 1.0
RETRY_SECONDS_MAX = 300.0
"""Files that were refused are tried again, with exponential backoff, because a certificate may not be valid yet."""


class CertificateWatch(TimerService):
    """Calls `reload` once the files have changed, and have then stayed the same for one poll.

    That pause lets a tool write the key and the certificate one after the other.
    """

    def __init__(self, clock: IReactorTime, files: TLSFiles, reload: Callable[[], bool]) -> None:
        """Create this before the files are first read. `reload` returns whether they were usable."""
        super().__init__(POLL_SECONDS, self._poll)
        self.clock = self._clock = clock
        self._paths = files.ca, files.certificate, files.key
        self._reload = reload
        self._versions = versions_of(self._paths)
        self._due = inf
        self._backoff = Backoff(2 * POLL_SECONDS, RETRY_SECONDS_MAX)

    def _poll(self) -> None:
        versions, now = versions_of(self._paths), self._clock.seconds()
        if versions != self._versions:
            self._versions, self._due = versions, now
            self._backoff.reset()
        elif now >= self._due:
            self._due = inf if self._reload() else now + self._backoff.next_seconds()
