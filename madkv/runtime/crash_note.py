"""Turns a crash of the process into a finding: the next start checks the files in a child process.

LMDB aborts the process at some damaged pages, and a page with outdated content can fail one of our own assertions.
Without a check, the process would crash in the same way at every start.

The note is the file CRASH, which is blank unless the last run has crashed. It is never empty, so that a traceback fits
into it even on a full disk. It is not synced, so a power cut may fill it with zeros, which count as blank.
"""

import faulthandler
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from twisted.internet.task import deferLater
from twisted.logger import Logger

from madkv.replica.damage import CHECKED
from madkv.storage.directory.directory import CRASH_FILE, CRASHED_FILE, has_crashed, record_damage
from madkv.system.small_files import read_text

POLL_SECONDS = 0.05
_BLANK = b"\n" * 64


class CrashNote:
    """The note of a machine, which its child processes share, or that of a separate daemon."""

    log = Logger()

    def __init__(self, directory: Path) -> None:
        self._path = directory / CRASH_FILE
        self._file: int | None = None
        self._checking: subprocess.Popen[bytes] | None = None

    @property
    def exists(self) -> bool:
        """Whether an earlier run has created the file."""
        return self._path.exists()

    @property
    def has_crashed(self) -> bool:
        """Whether a run has crashed, and its stores have not been checked since."""
        try:
            return bool(read_text(self._path, errors="replace").replace("\0", "").strip())
        except OSError:
            return False

    @property
    def started_at(self) -> int:
        """The Unix time at which a machine has last started, since it then clears the note; 0 if there is no note."""
        try:
            return int(self._path.stat().st_mtime)
        except OSError:
            return 0

    def watch(self) -> None:
        """From now on, write to the note if this process aborts. The directory may refuse that."""
        if self._file is None:
            with suppress(OSError):
                self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
                faulthandler.enable(self._file)
                if not os.fstat(self._file).st_size:
                    os.pwrite(self._file, _BLANK, 0)

    def write(self, error: BaseException) -> None:
        """Note an exception that damage may have caused."""
        if self._file is not None:
            with suppress(OSError):
                os.pwrite(self._file, f"{type(error).__name__}\n".encode(), 0)

    def clear(self) -> None:
        """Blank the note, once all stores are checked."""
        with suppress(OSError), self._path.open("r+b") as file:
            file.write(_BLANK)
            file.truncate()

    async def check(self, reactor: Any, directories: Sequence[Path]) -> None:
        """Check these nodes' directories, and record any damage in them."""
        for directory in directories:
            if (checking := self._begin_check(directory)) is not None:
                while checking.poll() is None:
                    await deferLater(reactor, POLL_SECONDS)
                self._end_check(directory, checking)

    def check_now(self, directory: Path) -> None:
        """Like `check`, but block."""
        if (checking := self._begin_check(directory)) is not None:
            self._end_check(directory, checking)

    def stop(self) -> None:
        """Kill the check, if one is running."""
        if self._checking is not None:
            self._checking.kill()

    def _begin_check(self, directory: Path) -> subprocess.Popen[bytes] | None:
        if has_crashed(directory):
            return None
        line = "the last run has crashed, so {directory} is checked first. To skip that, delete {note} and start again"
        self.log.warn(line, directory=str(directory), note=str(self._path))
        self._checking = subprocess.Popen(
            [sys.executable, "-P", "-m", "madkv.cli", "check", "--json", str(directory.absolute())],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,  # It lists each kind of damage once, so its report fits into the pipe.
            env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},  # It must import the same MadKV.
        )
        return self._checking

    def _end_check(self, directory: Path, checking: subprocess.Popen[bytes]) -> None:
        output, _ = checking.communicate()
        with suppress(ValueError, OSError):  # A check that cannot run prints its reason, and finds nothing.
            if damage := json.loads(output)["damage"]:
                why = f"{CHECKED} in {directory}: {damage[0]['what']}"
                self.log.error("{why}", why=why)
                (directory / CRASHED_FILE).touch()
                record_damage(directory, why)
