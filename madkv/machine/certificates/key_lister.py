"""Adds programs' public keys to the rights table, once the machine is serving.

The keys come from `madkv start --program` (see `operate.security.declare`), and from the files that `madkv certificates
--ca` leaves when it cannot reach the store (see `madkv.pki.unlisted_keys`).
"""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from madkv.errors import MadKVError, Rejected, Unauthorized
from madkv.model.rights import Table
from madkv.operate.security.declare import declare, difference
from madkv.operate.security.rights import WAIT_SECONDS_MAX, admit
from madkv.pki import unlisted_keys
from madkv.pki.authority import DIRECTORY
from madkv.pki.declarations import Declaration
from madkv.rpc.log_throttle import TransientFailureLog

POLL_SECONDS = 5.0
"""The interval between checks for new files.

`madkv certificates --ca` also leaves them while the machine is starting or has no quorum, and cannot notify it.
"""


class KeyLister(Service):
    """Polls for keys to add, from the first call of `list_keys` until the service stops."""

    log = Logger()

    def __init__(self, reactor: Any, root: Path, programs: Sequence[Declaration]) -> None:
        """`root` is the machine's data directory."""
        self._reactor = reactor
        self._root = root
        self._programs = programs
        self._undeclared = list(programs)
        self._changed: list[Declaration] = []  # those whose secret's file has changed since the start
        self._failures = TransientFailureLog(reactor, self.log)
        self._next: IDelayedCall | None = None

    def stopService(self) -> None:
        """Stop polling."""
        super().stopService()
        if self._next is not None and self._next.active():
            self._next.cancel()

    def differences(self, table: Table) -> list[str]:
        """Return a line for each declaration, or file with a secret, that differs from what is in force."""
        return [
            *filter(None, (difference(each, table) for each in self._programs)),
            *(
                f"the secret file of program {each.name} has changed since the start: only its first secret works"
                for each in self._changed
            ),
        ]

    def _changed_files(self) -> list[Declaration]:
        # Reading a pipe again, such as that of a shell's process substitution, would block or yield nothing.
        return [each for each in self._programs if os.path.isfile(each.secret_file) and each.has_file_changed()]

    async def list_keys(self) -> None:
        """Try once to list all keys in every partition, and schedule the next attempt."""
        what = "a certificate of `madkv certificates --ca`"
        if self._programs:
            self._changed = await deferToThreadPool(self._reactor, self._reactor.getThreadPool(), self._changed_files)
        try:
            for path in unlisted_keys.paths(self._root / DIRECTORY):
                if self.running:
                    await deferToThreadPool(self._reactor, self._reactor.getThreadPool(), self._list, path)
            for program in list(self._undeclared):
                what = f"program {program.name}"
                if self.running and await self._declare(program):
                    self._undeclared.remove(program)
            self._failures.recovered()
        except (MadKVError, OSError) as error:
            self._failures.emit(None, f"cannot list {what} yet: {error}")
        if self.running:
            self._next = self._reactor.callLater(POLL_SECONDS, lambda: Deferred.fromCoroutine(self.list_keys()))

    async def _declare(self, program: Declaration) -> bool:
        """Return False if the declaration still waits for the other machines."""
        pool = self._reactor.getThreadPool()
        try:
            row = await deferToThreadPool(self._reactor, pool, declare, self._root, program, WAIT_SECONDS_MAX)
        except Unauthorized as refusal:
            self.log.warn("--program {name} has no effect: {why}", name=program.name, why=str(refusal))
            return True
        return row.is_equivalent(program.rights)

    def _list(self, path: Path) -> None:
        try:
            each = unlisted_keys.read(path)
            admit(self._root, each.program, each.revocations, each.key, True, WAIT_SECONDS_MAX)
        except Rejected as refusal:
            line = "a certificate of `madkv certificates --ca` stays unlisted, and is refused: {why}"
            self._reactor.callFromThread(self.log.warn, line, why=str(refusal))
        path.unlink(missing_ok=True)
