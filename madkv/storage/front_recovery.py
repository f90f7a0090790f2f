"""Decides what the two files of a front log hold after a crash, and whether an acknowledged commit may be missing.

A power loss may *tear* the file that is being written. That loses nothing, because its commit was not acknowledged yet.
But damage to the file that was written last looks the same, and loses a commit that was acknowledged.

This module does no I/O, so the simulator runs it too. `front_log.py` writes and reads the files.
"""

from collections.abc import Mapping, Sequence

import attrs

from madkv.raft.messages import Entry
from madkv.storage.records import Damaged

EARLIER_TEAR = "an earlier start found a torn front file, so the writes of its last commit may be missing"


@attrs.frozen
class FrontFile:
    """What can be read from one file."""

    name: str
    records: Mapping[int, Sequence[Entry]]
    """The entries of each intact record, by its number."""
    is_torn: bool
    """Whether any part of it is torn or damaged."""


@attrs.frozen
class Recovery:
    """What a crash has left in a front log."""

    entries: list[Entry] = attrs.Factory(list)
    """The entries that the data file lacks."""
    torn_file: str | None = None
    may_lack_commit: bool = False
    """Whether the torn file may have held an acknowledged commit that follows `entries`."""

    def describe_tear(self) -> str:
        """Return the message about the torn file."""
        if self.may_lack_commit:
            return (
                f"{self.torn_file} is torn. If a power loss interrupted a commit, nothing is lost. If the file is "
                "damaged instead, this replica has lost the writes of its last commit"
            )
        return f"{self.torn_file} is torn or damaged, but its last commit is intact, so nothing is lost"


def recover(files: Sequence[FrontFile], absorbed: int) -> Recovery:
    """Return what follows the record that the data file has last absorbed. Raises Damaged."""
    names = " and ".join(file.name for file in files)
    torn = [file for file in files if file.is_torn]
    sound = [file for file in files if not file.is_torn]
    if not sound:
        raise Damaged(f"both {names} are damaged: the last writes may be lost")
    records = _records_after(files, absorbed)
    last_number = max(records, default=absorbed)
    if last_number != absorbed + len(records):
        raise Damaged(f"{names} do not continue the data file: a commit is missing")
    entries = _entries_of(records)
    if not torn:
        return Recovery(entries)
    # The files take turns, so the torn one was at most one record ahead of the sound one.
    last_sound_number = max(_records_after(sound, absorbed), default=absorbed)
    return Recovery(entries, torn[0].name, may_lack_commit=last_number == last_sound_number)


def intact_entries(files: Sequence[FrontFile], absorbed: int) -> list[Entry]:
    """Return the entries of all intact records after this number, even if other records are missing between them."""
    return _entries_of(_records_after(files, absorbed))


def _records_after(files: Sequence[FrontFile], absorbed: int) -> dict[int, Sequence[Entry]]:
    return {number: entries for file in files for number, entries in file.records.items() if number > absorbed}


def _entries_of(records: Mapping[int, Sequence[Entry]]) -> list[Entry]:
    return [entry for number in sorted(records) for entry in records[number]]
