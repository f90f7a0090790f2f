"""Decides whether a machine's disk is bad: it is, if damage is found within a day of a rebuild of any of its nodes."""

import time
from pathlib import Path

from madkv.limits import REBUILD_SECONDS
from madkv.runtime.crash_note import CrashNote
from madkv.storage.directory.directory import DAMAGED_FILE
from madkv.storage.directory.rebuild_record import RebuildRecord, read_rebuild

START_SECONDS = 60
"""Damage that is found this soon counts as found at the start."""


def is_second_finding(directory: Path, own: RebuildRecord | None) -> bool:
    """Return whether the damage in a node's directory is its machine's second within a day.

    One incident may damage several files. So all that is found at a start of the machine counts as one finding, unless
    the same node is damaged twice. `own` is that node's latest rebuild.
    """
    machine = directory.parent
    try:
        found_at = (directory / DAMAGED_FILE).stat().st_mtime
    except OSError:
        found_at = time.time()
    records = [*filter(None, map(read_rebuild, machine.glob("[ms]*.[0-9]")))]
    started_at = CrashNote(machine).started_at
    if found_at < started_at + START_SECONDS:
        records = [record for record in records if record.at < started_at or record == own]
    return any(abs(found_at - record.at) < REBUILD_SECONDS for record in records)
