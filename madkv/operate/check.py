"""`madkv check`: verifies the directory of a stopped node, and changes nothing."""

import json
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import closing
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from madkv.console import PROGRESS_SECONDS, Progress, fail, say, tell
from madkv.errors import MadKVError
from madkv.operate.backup import check_backup
from madkv.operate.rows import rows_of
from madkv.storage.check import Report, check_data, identify
from madkv.storage.directory import locked_for_reading

SOUND, DAMAGED, NOT_CHECKED = 0, 1, 2
SAY_SECONDS = 0.1
"""How often the checking process reports what it has found. If a signal ends it, the last report counts."""

EXIT_BY_DAMAGE = frozenset((signal.SIGABRT, signal.SIGBUS, signal.SIGFPE, signal.SIGILL, signal.SIGSEGV))
"""Signals with which a damaged page can end the process that reads it. Any other signal comes from outside, such as the
SIGKILL of a system that ran out of memory."""

Heard = tuple[Report, str, int, int]
"""What was found so far, the table that is being read, how many of its records were read, and how many it has. Its name
is empty after the last table."""


def check(directory: Path, as_json: bool = False) -> int:
    """Print what a directory contains and what is wrong with it. Return SOUND, DAMAGED or NOT_CHECKED.

    A file is checked as a backup, and the directory of a machine of `madkv start` as its nodes.
    """
    if os.path.isfile(directory):  # for a name that cannot be one, Path.is_file raises
        return check_backup(directory, as_json)
    if nodes := [*directory.glob("m.[0-9]/"), *sorted(directory.glob("s[0-9]*.[0-9]/"))]:
        return max([check(node, as_json) for node in nodes])
    progress, is_shown = Progress(), sys.stderr.isatty()

    def show(table: str, done: int, total: int) -> None:
        if table and is_shown and progress.is_due():
            tell(f"{table}: {done:,} of {total:,}" if total else f"reading {table}")

    try:
        report = look(directory, show)
    except MadKVError as error:
        return fail("check", error, NOT_CHECKED)
    has_said = say(json.dumps(facts(directory, report), indent=2) if as_json else "\n".join(lines(directory, report)))
    return DAMAGED if report.damage else SOUND if has_said else NOT_CHECKED


def look(directory: Path, progress: Callable[[str, int, int], None]) -> Report:
    """Check a directory, and change nothing. `progress` gets what `storage.check.OnProgress` describes.

    Raises WrongDirectory if it is not a node's directory or is in use, and another MadKVError if the system does not
    let the check finish. A child process reads the data, since a damaged page of LMDB can end its reader.
    """
    try:
        return _look(directory, progress)
    except OSError as error:  # no more processes or open files, for example
        raise MadKVError(f"the check cannot run: {error.strerror}") from None


def _look(directory: Path, progress: Callable[[str, int, int], None]) -> Report:
    with locked_for_reading(directory):
        report = identify(directory)
        if report.identity is None and not report.damage:
            return report
        context = multiprocessing.get_context("fork")  # there are no threads, and it starts at once
        receiver, sender = context.Pipe(duplex=False)
        process = context.Process(target=_look_apart, args=(directory, report, sender), daemon=True)
        # An interrupt between the fork and the end of `start` would leave the child behind, since its `pid` is not set.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            process.start()
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            sender.close()
            with closing(receiver):
                (report, table, done, total), why = _hear(receiver, (report, "", 0, 0), progress)
            process.join()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            if process.pid is not None:
                process.kill()
    ended_by = signal.Signals(-process.exitcode) if process.exitcode and process.exitcode < 0 else None
    if ended_by is None and process.exitcode != 0:
        why = "the check failed unexpectedly; the traceback above says where"
    elif ended_by is not None and ended_by not in EXIT_BY_DAMAGE:
        why = f"{ended_by.name} ended the check; the system also sends it when it runs out of memory"
    elif ended_by is not None:
        place = f"{table}, after {done:,} of {total:,} or a little later" if table else "its first pages"
        report.damaged(
            f"LMDB's pages are damaged, or the disk cannot be read: {ended_by.name} ended the process that read "
            f"{place}; the rest was not checked"
        )
    if why and not report.damage:
        raise MadKVError(why)
    if why:
        report.notes.append(f"not everything was checked: {why}")
    return report


def _hear(
    receiver: "Connection[Any, Any]", heard: Heard, progress: Callable[[str, int, int], None]
) -> tuple[Heard, str]:
    """Return the last report of the child process, and why it gave up; empty if it did not."""
    while True:
        while not receiver.poll(PROGRESS_SECONDS):
            progress(*heard[1:])
        try:
            said = receiver.recv()
        except EOFError:
            return heard, ""
        if isinstance(said, str):
            return heard, said
        heard = said
        progress(*heard[1:])


def _look_apart(directory: Path, report: Report, sender: "Connection[Any, Any]") -> None:
    """Check the data, in the child process."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends this process
    said, of = 0.0, ("", 0)

    def say(table: str, done: int, total: int) -> None:
        nonlocal said, of
        now = time.monotonic()
        place = table, len(report.damage)
        if place != of or now - said >= SAY_SECONDS:
            said, of = now, place
            sender.send((report, table, done, total))

    try:
        check_data(directory, report, rows_of, say)
    except (MadKVError, OSError) as error:
        sender.send((report, "", 0, 0))
        sender.send(str(error))
    except MemoryError:
        sender.send("this process has too little memory: see ulimit -v")
    else:
        sender.send((report, "", 0, 0))


def facts(directory: Path, report: Report) -> dict[str, Any]:
    """Return a report as the JSON object that docs/operations.md describes."""
    identity, hard_state, meta = report.identity, report.hard_state, report.meta
    vote = None if hard_state is None else hard_state.voted_for
    return {
        "directory": str(directory),
        "node": None if identity is None else identity.node,
        "cluster": None if identity is None else identity.cluster,
        "disk": None if identity is None else identity.disk.hex(),
        "term": None if hard_state is None else hard_state.term,
        "vote": None if vote is None else {"replica": vote.replica, "disk": vote.disk.hex()},
        "snapshot": None if meta is None else meta.snapshot_index,
        "log": None if report.log_first is None else {"first": report.log_first, "last": report.log_last},
        "applied": None if meta is None else meta.applied_index,
        "pairs": report.pairs,
        "sessions": report.sessions,
        "used_bytes": report.used_bytes,
        "file_bytes": report.file_bytes,
        "notes": report.notes,
        "damage": [{"what": each.what, "count": each.count, "first": each.first} for each in report.damage.values()],
        "sound": not report.damage,
    }


def lines(directory: Path, report: Report) -> list[str]:
    """Return the known facts as lines, then notes, and whether the directory is sound."""
    told = []
    for name, value in facts(directory, report).items():
        if name not in ("directory", "notes", "damage", "sound") and value is not None:
            parts = value.items() if isinstance(value, dict) else [("", value)]
            text = ", ".join(f"{part} {each:,}" if isinstance(each, int) else f"{part} {each}" for part, each in parts)
            told.append(f"{name:10}  {text.strip()}")
    verdict = [f"damaged: {each}" for each in report.damage.values()] or ["sound"]
    return [*told, *(f"note: {each}" for each in report.notes), *(f"{directory}: {each}" for each in verdict)]
