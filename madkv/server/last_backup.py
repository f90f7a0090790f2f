"""When the last backup succeeded, as `madkv backup` reports to every server.

The time is kept in a file of its own, not in the log, so that it needs no format level. A server that was down has an
older time than the others, so readers take the latest.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from twisted.internet.defer import Deferred, DeferredLock

from madkv.errors import Rejected
from madkv.storage.directory.directory import LAST_BACKUP_FILE
from madkv.system.os_errors import explain
from madkv.system.small_files import read_text


class LastBackup:
    """The time of the last backup that this server knows of."""

    def __init__(self, directory: Path | None, in_thread: Callable[..., Deferred[Any]]) -> None:
        """`in_thread` runs a function with its arguments on another thread. A simulated server has no `directory`."""
        self._path, self._in_thread = directory and directory / LAST_BACKUP_FILE, in_thread
        self._writing = DeferredLock()
        self.at = 0
        """The Unix time; 0 if there was none."""
        with suppress(OSError, ValueError):  # A lost time only makes an alert fire early.
            self.at = int(read_text(self._path)) if self._path else 0

    async def note(self) -> None:
        """Record that a backup has just succeeded. Raises Rejected if the time will not survive a restart."""
        self.at = int(time.time())
        try:
            if self._path:
                await self._writing.run(self._in_thread, self._path.write_text, f"{self.at}\n")
        except OSError as error:
            raise Rejected(explain(error)) from None
