"""Lists the keys that `madkv certificates --ca` has left for this machine; see `madkv.pki.unlisted_keys`."""

from pathlib import Path
from typing import Any

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from madkv.errors import MadKVError, Rejected
from madkv.operate.rights import WAIT_SECONDS_MAX, admit
from madkv.pki import unlisted_keys
from madkv.pki.authority import DIRECTORY
from madkv.rpc.log_throttle import TransientFailureLog

POLL_SECONDS = 5.0
"""The command also leaves keys while the machine is starting, or has no quorum, and cannot notify it."""


class KeyLister(Service):
    """Once `list_keys` was called, it repeats until the service stops."""

    log = Logger()

    def __init__(self, reactor: Any, root: Path) -> None:
        """`root` is the machine's data directory."""
        self._reactor = reactor
        self._root = root
        self._failures = TransientFailureLog(reactor, self.log)
        self._next: IDelayedCall | None = None

    def stopService(self) -> None:
        """Stop polling."""
        super().stopService()
        if self._next is not None and self._next.active():
            self._next.cancel()

    async def list_keys(self) -> None:
        """Try once to list all keys in every partition, and schedule the next attempt."""
        try:
            for path in unlisted_keys.paths(self._root / DIRECTORY):
                if self.running:
                    await deferToThreadPool(self._reactor, self._reactor.getThreadPool(), self._list, path)
            self._failures.recovered()
        except (MadKVError, OSError) as error:
            self._failures.emit(None, f"cannot list a certificate of `madkv certificates --ca` yet: {error}")
        if self.running:
            self._next = self._reactor.callLater(POLL_SECONDS, lambda: Deferred.fromCoroutine(self.list_keys()))

    def _list(self, path: Path) -> None:
        try:
            each = unlisted_keys.read(path)
            admit(self._root, each.program, each.revocations, each.key, True, WAIT_SECONDS_MAX)
        except Rejected as refusal:
            line = "a certificate of `madkv certificates --ca` stays unlisted, and is refused: {why}"
            self._reactor.callFromThread(self.log.warn, line, why=str(refusal))
        path.unlink(missing_ok=True)
