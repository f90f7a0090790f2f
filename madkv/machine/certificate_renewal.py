"""Renews a `madkv start` machine's certificate daily, with `MachineCertificates.certify` in `madkv.pki`."""

from twisted.application.service import Service
from twisted.internet.interfaces import IDelayedCall

from madkv.node.process import Process
from madkv.tls import DAY_SECONDS


class Renewal(Service):
    """Reissues the machine's certificate daily. New connections use it without a restart."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._next: IDelayedCall | None = None

    def startService(self) -> None:
        """Schedule the first renewal; the process issued a certificate when it started."""
        super().startService()
        self._next = self._process.reactor.callLater(DAY_SECONDS, self._renew)

    def stopService(self) -> None:
        """Cancel the next renewal."""
        super().stopService()
        if self._next is not None and self._next.active():
            self._next.cancel()

    def _renew(self) -> None:
        self._process.reload_certificates()
        self._next = self._process.reactor.callLater(DAY_SECONDS, self._renew)
