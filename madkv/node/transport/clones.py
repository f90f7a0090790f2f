"""Keeps a clone, which is a process on a copy of a machine's directory, from acting as that machine.

Both have the same disk id, so they could vote twice in a term, and the copy lacks entries that the original has
acknowledged. A node of a machine concludes that it is a clone in four cases:

* It has a new address, and another process with its disk id responds at the previous one. It checks this before it
  talks to any peer.
* A peer is connected to an older process with its disk id (`Link.rival_of`).
* The leader finds that it has lost acknowledged entries, and it either has a new address or has already encountered
  another process with its disk id. This catches a copy that starts while the original is down.
* It is the sole voting manager, and a machine that it never admitted registers with this cluster's data.

The clone then writes the COPY file and exits. Without that file, a supervisor would keep restarting the clone, and one
restart would eventually succeed while the original was briefly down.
"""

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import attrs

from madkv.errors import Rejected
from madkv.storage.directory.directory import COPY_FILE, Identity, write_durably
from madkv.system.small_files import read_text
from madkv.wire import codec
from madkv.wire.boxes import Box

_AGE_DIGITS_MAX = 15


@attrs.frozen
class Incarnation:
    """One run of a replica. Separate daemons have an empty id."""

    id: bytes = b""
    started: float = attrs.field(default=0.0, eq=False)
    """The start time, on the local clock."""

    def fields(self, now: float) -> bytes:
        """Encode the fields for PeerHello and its response."""
        return codec.fields(incarnation=self.id, age_ms=int(1000 * (now - self.started))) if self.id else b""

    @classmethod
    def read(cls, box: Box, now: float) -> "Incarnation":
        """Decode a peer's fields. A missing or malformed age counts as zero."""
        age = box.get(b"age_ms", b"")
        age_ms = int(age) if age.isdigit() and len(age) <= _AGE_DIGITS_MAX else 0
        return cls(box.get(b"incarnation", b""), now - age_ms / 1000)


@attrs.define(eq=False, kw_only=True)
class CloneGuard:
    """Terminates a node that has turned out to be a clone, and remembers that in its directory."""

    _directory: Path | None
    _identity: Identity
    _fail: Callable[[Exception], None]
    is_suspect: bool
    """Whether the loss of acknowledged entries would prove that this node is a clone."""

    def refusal(self) -> str:
        """Return why an earlier run found this directory to be a copy, or an empty string.

        Forcing a new cluster changes the disk id, which invalidates the file.
        """
        if self._directory is None or not (self._directory / COPY_FILE).exists():
            return ""
        with suppress(OSError):
            disk, _, why = read_text(self._directory / COPY_FILE, errors="replace").strip().partition(" ")
            return self._message(why) if disk == self._identity.disk.hex() else ""
        return self._message("an earlier start found the original")

    def rival_found(self, where: str, is_older: bool) -> None:
        """Handle the discovery of another process with this disk id. The process that started later exits."""
        self.is_suspect = True
        if is_older:
            self.exit(f"the original was running at {where}")

    def exit(self, why: str) -> None:
        """Mark the directory as a copy, and terminate the process."""
        if self._directory is not None:
            with suppress(OSError):  # Exit even if the marker cannot be written.
                write_durably(self._directory / COPY_FILE, f"{self._identity.disk.hex()} {why}\n")
        self._fail(Rejected(self._message(why)))

    def _message(self, why: str) -> str:
        return (
            f"this directory is a copy of another machine's: {why}. To add a machine, join with an empty directory. "
            "To move the original here, stop it, and replace this whole data directory with a new copy"
        )
