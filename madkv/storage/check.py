"""Check everything in a stopped node's directory, without changing it.

A start reads only what it needs: term and vote, the log after the snapshot, and sessions. This reads every record of
the active tables, in order and by its key, and reports contradictions. It also reports what the next start deletes,
which is not damage. LMDB is opened read-only and without its lock file, so no file is made or changed.

LMDB trusts its own pages, which have no checksums: a flipped bit in one can end the reading process by a signal.
py-lmdb's `verify` checks them first, without LMDB. It does not read all of a long value, and the disk may fail between
the two. So call `check_data` in a process that may end, and keep the report that `progress` got last.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Protocol

import attrs
import lmdb
from lmdb.verify import VerifyError, verify

from madkv.os_errors import reason
from madkv.raft.configuration import Configuration
from madkv.raft.messages import EntryKind, HardState
from madkv.storage.directory import (
    ADDRESSES_FILE,
    CREATING_FILE,
    DATA_FILE,
    IDENTITY_FILE,
    READERS_FILE,
    Identity,
    WrongDirectory,
    parse_disk_id,
)
from madkv.storage.durable import HARD_STATE_KEY, IDENTITY_KEY, META_KEY, TABLES
from madkv.storage.environment import Unavailable, is_system_error, largest_map, open_environment
from madkv.storage.files import length
from madkv.storage.pages import commits
from madkv.storage.records import Damaged, Meta, decode_entry, decode_hard_state, decode_meta, index_of, unseal

PROGRESS_RECORDS = 2048
"""How many records are read between two reports of progress."""
RECORD_MEMORY_BYTES = 16 << 20
"""Enough memory for any record that MadKV writes."""
PAGES_DAMAGED = "LMDB's pages are damaged"
OWN_FILES = frozenset((IDENTITY_FILE, ADDRESSES_FILE, CREATING_FILE, DATA_FILE, READERS_FILE))


@attrs.define
class Damage:
    """One kind of damage, and how often it was found."""

    what: str
    count: int
    first: str
    """The first place; empty if `what` names it."""

    def __str__(self) -> str:
        if not self.first:
            return self.what
        return f"{self.what} ({f'{self.count:,} times, first' if self.count > 1 else 'once'}: {self.first})"


@attrs.define
class Report:
    """What a directory contains. None stands for an unknown value."""

    identity: Identity | None = None
    hard_state: HardState | None = None
    meta: Meta | None = None
    log_first: int | None = None
    """Indexes of the first and last log entry; None for an empty log. It may begin before the snapshot's last entry."""
    log_last: int | None = None
    pairs: int | None = None
    sessions: int | None = None
    used_bytes: int | None = None
    """Bytes of the data file that are in use or free for reuse."""
    file_bytes: int | None = None
    notes: list[str] = attrs.Factory(list)
    """What is unusual but not damaged, and what the next start does about it."""
    damage: dict[str, Damage] = attrs.Factory(dict)
    """By `what`, in the order in which the kinds were found."""

    def damaged(self, what: str, first: str = "") -> None:
        """Count damage of the kind `what`. `first` is kept if it is the first of its kind."""
        if what in self.damage:
            self.damage[what].count += 1
        else:
            self.damage[what] = Damage(what, 1, first)


OnProgress = Callable[[str, int, int], None]
"""Called with the table that is being read, how many of its records were read, and how many it has; also after each new
kind of damage."""


class RowChecker(Protocol):
    """Checks the rows of a node's table of sessions. Its methods raise ValueError for rows that no node writes."""

    sessions: int
    """The number of sessions so far."""

    def add(self, key: bytes, row: bytes) -> None:
        """Check the next row."""

    def finish(self, applied_index: int) -> None:
        """Check all rows together, as of this log index."""


def identify(path: Path) -> Report:
    """Report which node the directory belongs to, and what files it has. Raises WrongDirectory if it is not MadKV's.

    If `report.identity` is None and there is no damage, the directory was never completed, and has no data to check.
    """
    try:
        names = set(os.listdir(path))
    except NotADirectoryError:
        raise WrongDirectory(f"{path} is not a directory") from None
    except FileNotFoundError:
        raise WrongDirectory(f"there is no {path}") from None
    except OSError as error:
        raise WrongDirectory(f"cannot read the directory {path}: {reason(error, path)}") from None
    for name in names & OWN_FILES:
        if not os.access(path / name, os.R_OK, effective_ids=os.access in os.supports_effective_ids):
            raise WrongDirectory(f"{path / name} may not be read by this user: run this as the user of its node")
    report = Report()
    others = sorted(names - OWN_FILES)
    if IDENTITY_FILE not in names and CREATING_FILE in names:
        disk = parse_disk_id(_text(path / CREATING_FILE) or "")
        drawn = "" if disk is None else f" (disk {disk.hex()})"
        report.notes.append(f"its creation was not completed{drawn}: the next start repeats it")
        return report
    if not names & {IDENTITY_FILE, DATA_FILE}:
        raise WrongDirectory(f"{path} {f'holds {min(others)}' if others else 'is empty'}: it is not a node's directory")
    if IDENTITY_FILE not in names:
        report.damaged(f"{IDENTITY_FILE} is missing")
    else:
        try:
            report.identity = Identity.from_json(_text(path / IDENTITY_FILE) or "")
        except WrongDirectory as error:
            report.damaged(f"{IDENTITY_FILE}: {error}")
        except ValueError:
            report.damaged(f"{IDENTITY_FILE} cannot be read")
    if CREATING_FILE in names:
        report.notes.append(f"{CREATING_FILE} is left over from its creation: the next start removes it")
    if others:
        report.notes.append(f"it also holds {', '.join(others)}, which MadKV does not use")
    return report


def check_data(path: Path, report: Report, rows: Callable[[str], RowChecker | None], progress: OnProgress) -> None:
    """Check the data file in the directory `path`, and add the results to `report`.

    `rows` returns the RowChecker for the node of a given name. Damaged LMDB pages, or a disk that cannot be read, may
    end the process by a signal. Raises Unavailable if the system refuses something, such as memory: that is not damage.
    """
    data_file = path / DATA_FILE
    file_bytes = length(data_file)
    if not file_bytes:
        report.damaged(f"{DATA_FILE} is missing or empty: this node's data is gone")
        return
    report.file_bytes = file_bytes
    try:
        # The map should be longer than the file. A read beyond the end of the file then ends the process, instead of
        # reading other memory. If there is no room even for the shortest map, use 1: LMDB extends it to the data.
        env = open_environment(path, largest_map() or 1, readonly=True, lock=False, create=False, readahead=True)
    except Damaged as error:
        report.damaged(str(error))
        return
    with closing(env):
        report.used_bytes = int((env.info()["last_pgno"] + 1) * env.stat()["psize"])
        if report.file_bytes < report.used_bytes:
            # Reading a page beyond the end would end the process.
            report.damaged(
                f"{DATA_FILE} was cut short: it has {report.file_bytes:,} bytes, and should have at least "
                f"{report.used_bytes:,}; its content was not checked"
            )
            return
        check_pages(data_file, report, progress)
        _Look(env, report, rows, progress).through()


def check_pages(data_file: Path, report: Report, progress: OnProgress) -> None:
    """Check LMDB's own pages, including free pages and those of inactive tables."""
    progress("LMDB's pages", 0, 0)
    try:
        found = verify(str(data_file))  # type: ignore[no-untyped-call]
    except (VerifyError, RecursionError) as error:  # the latter for a forged file, with trees within trees
        report.damaged(PAGES_DAMAGED, str(error))
        return
    for each in found:
        report.damaged(PAGES_DAMAGED, each)
    # If the number of a commit has changed, LMDB may silently go back to the commit before the last.
    before, last = sorted(commits(data_file))
    if last - before != 1:
        report.damaged(
            f"LMDB's pages: the last two commits have the numbers {before} and {last}, which is not in order"
        )


@attrs.define
class _Look:
    """Checks all tables, each in its own transaction, since LMDB does not continue one in which it found damage."""

    _env: Any
    _report: Report
    _rows: Callable[[str], RowChecker | None]
    _progress: OnProgress
    _tables: dict[str, Any] = attrs.Factory(dict)

    def through(self) -> None:
        """Check all tables."""
        self._open_tables()
        records = dict(self._records("meta"))
        self._check_identity(records.pop(IDENTITY_KEY, None))
        report = self._report
        report.hard_state = self._decoded(HARD_STATE_KEY, records.pop(HARD_STATE_KEY, None), decode_hard_state)
        report.meta = meta = self._decoded(META_KEY, records.pop(META_KEY, None), decode_meta)
        for key in records:
            report.damaged("meta: a record that is not MadKV's", key_text(key))
        if meta is None:
            report.notes.append("it is not known which tables are active: each was checked by itself")
            for name in [name for name in self._tables if name != "meta"]:
                for _ in self._records(name):
                    pass
            return
        names = f"log.{meta.log_generation}", f"sessions.{meta.generation}", f"pairs.{meta.generation}"
        self._check_log(names[0], meta)
        self._check_sessions(names[1], meta)
        report.pairs = sum(1 for _ in self._records(names[2]))
        for name in [name for name in self._tables if name not in ("meta", *names)]:
            self._check_left_over(name)

    def _check_left_over(self, name: str) -> None:
        """Read an inactive table. Its records no longer count, but the next start reads its pages to empty it."""
        count = self._count(name)
        if not count:
            return
        self._report.notes.append(
            f"{name} holds {count:,} records and is not active (a snapshot replaced it, or was not completed): the "
            "next start empties it"
        )
        for _ in self._stored(name, count):
            pass

    def _open_tables(self) -> None:
        names = [name.decode() for name in TABLES]
        try:
            with self._env.begin() as txn:
                found = {key for key, _ in txn.cursor()}
        except (lmdb.Error, MemoryError) as error:
            _raise_if_system_error(error)
            self._report.damaged(f"the list of tables cannot be read: {error}")
            return
        for key in found - set(TABLES):
            self._report.damaged("a table that is not MadKV's", key_text(key))
        for name in names:
            try:
                self._tables[name] = self._env.open_db(name.encode(), create=False)
            except lmdb.NotFoundError:
                self._report.damaged("a table is missing", name)
            except lmdb.Error as error:
                _raise_if_system_error(error)
                self._report.damaged(f"{name} cannot be opened: {error}")

    def _count(self, name: str) -> int:
        """Return how many records a table has, by LMDB's own count."""
        try:
            with self._env.begin() as txn:
                return int(txn.stat(self._tables[name])["entries"])
        except lmdb.Error as error:
            _raise_if_system_error(error)
            self._report.damaged(f"{name}: its records cannot be counted: {error}")
            return 0

    def _records(self, name: str) -> Iterator[tuple[bytes, bytes | None]]:
        """Return the keys of a table with their records as they are stored; None for a record with a wrong checksum."""
        if name not in self._tables:
            return
        damaged = self._report.damaged
        for key, record, found in self._stored(name, self._count(name)):
            if found != record:
                damaged(f"{name}: a record is not found by its key", key_text(key))
            try:
                unseal(key, record)
            except Damaged:
                damaged(f"{name}: a record is damaged: its checksum is wrong", _where(name, key))
                yield key, None
                continue
            yield key, record

    def _stored(self, name: str, expected: int) -> Iterator[tuple[bytes, bytes, bytes | None]]:
        """Return the keys of a table as far as LMDB can read it, each with its record, and with the record that LMDB
        finds by that key."""
        table, count, kinds = self._tables[name], 0, len(self._report.damage)
        self._progress(name, 0, expected)
        try:
            with self._env.begin() as txn, txn.cursor(db=table) as cursor:
                for key, record in cursor:
                    yield key, record, txn.get(key, db=table)
                    count += 1
                    if not count % PROGRESS_RECORDS or len(self._report.damage) != kinds:
                        kinds = len(self._report.damage)
                        self._progress(name, count, expected)
        except (lmdb.Error, MemoryError) as error:
            _raise_if_system_error(error)
            self._report.damaged(f"{name}: LMDB cannot read more than {count:,} records: {error}")

    def _check_identity(self, record: bytes | None) -> None:
        report = self._report
        if record is None:
            self._missing(IDENTITY_KEY)
            return
        try:
            identity = Identity.from_json(unseal(IDENTITY_KEY, record).decode())
        except (WrongDirectory, ValueError):
            report.damaged("meta: the identity cannot be read")
            return
        if report.identity is None:
            report.identity = identity
        elif attrs.evolve(report.identity, layout=1) != identity:
            report.damaged(
                f"{DATA_FILE} does not belong to this directory: it belongs to node {identity.node} of cluster "
                f"{identity.cluster} on disk {identity.disk.hex()}, and {IDENTITY_FILE} names another"
            )

    def _missing(self, key: bytes) -> None:
        if not any(what.startswith("meta: a record is damaged") for what in self._report.damage):
            self._report.damaged(f"meta: has no {key.decode()}")

    def _decoded(self, key: bytes, record: bytes | None, decode: Callable[[bytes], Any]) -> Any:
        if record is None:
            self._missing(key)
            return None
        try:
            return decode(unseal(key, record))
        except Damaged as error:
            self._report.damaged(f"meta: {error}")
            return None

    def _check_log(self, name: str, meta: Meta) -> None:
        """Check that indexes have no gap, terms never decrease, and the log covers the entries that `meta` names."""
        report, damaged = self._report, self._report.damaged
        first: int | None = None
        last, term = meta.snapshot_index, 0
        members: Configuration | None = meta.configuration
        for key, record in self._records(name):
            try:
                index = index_of(key)
            except Damaged:
                damaged(f"{name}: a key is not a log index", key_text(key))
                continue
            if first is None:
                first = index
            elif index != last + 1:
                damaged(f"{name}: entries are missing", f"entry {last} is followed by {index}")
            last = index
            counts_for_members = meta.snapshot_index < index <= meta.applied_index
            if index > meta.snapshot_index:
                term = max(term, meta.snapshot_term)
            if record is None:
                members = None if counts_for_members else members
                continue
            try:
                entry = decode_entry(key, record)
                configuration = Configuration.decode(entry.payload) if entry.kind is EntryKind.CONFIGURATION else None
            except (Damaged, ValueError):
                damaged(f"{name}: a record is not a log entry", f"entry {index}")
                members = None if counts_for_members else members
                continue
            if entry.term < term:
                damaged(f"{name}: terms decrease", f"entry {index} has term {entry.term}, after term {term}")
            if index == meta.snapshot_index and entry.term != meta.snapshot_term:
                damaged(
                    f"{name}: entry {index} has term {entry.term}, and the snapshot that it ends {meta.snapshot_term}"
                )
            term = max(term, entry.term)
            if configuration is not None and counts_for_members and members is not None:
                members = configuration
        report.log_first, report.log_last = first, None if first is None else last
        if first is not None and first > meta.snapshot_index + 1:
            damaged(f"{name}: begins with entry {first}, not with {meta.snapshot_index + 1}")
        if last < meta.snapshot_index:
            damaged(f"{name}: ends with entry {last}, before the snapshot's {meta.snapshot_index}")
        self._check_log_against_the_rest(name, meta, last, term, members)

    def _check_log_against_the_rest(
        self, name: str, meta: Meta, last: int, term: int, members: Configuration | None
    ) -> None:
        damaged, hard_state = self._report.damaged, self._report.hard_state
        if not meta.snapshot_index <= meta.applied_index <= max(last, meta.snapshot_index):
            damaged(
                f"the data goes up to entry {meta.applied_index}, the log from {meta.snapshot_index} to "
                f"{max(last, meta.snapshot_index)}"
            )
        elif members is not None and members != meta.applied_configuration:
            damaged(f"the members as of entry {meta.applied_index} differ from those in {name}")
        if hard_state is not None and self._report.log_last is not None and hard_state.term < term:
            damaged(f"meta: term {hard_state.term} is behind {name}, which goes up to term {term}")

    def _check_sessions(self, name: str, meta: Meta) -> None:
        report = self._report
        rows = None if report.identity is None else self._rows(report.identity.node)
        has_all = True
        for key, record in self._records(name):
            if record is None:
                has_all = False
            elif rows is not None:
                try:
                    rows.add(key, unseal(key, record))
                except ValueError as error:
                    report.damaged(f"{name}: a row cannot be read", f"{key_text(key)}: {error}")
                    has_all = False
        if rows is None:
            return
        report.sessions = rows.sessions
        if has_all:
            try:
                rows.finish(meta.applied_index)
            except ValueError as error:
                report.damaged(f"{name}: rows contradict each other: {error}")


def _raise_if_system_error(error: Exception) -> None:
    """Raise Unavailable if the system refused something. A damaged length can ask for more memory than there is."""
    if isinstance(error, lmdb.Error):
        if is_system_error(error):
            raise Unavailable(f"{DATA_FILE} cannot be read: {error}") from None
        return
    try:
        bytes(RECORD_MEMORY_BYTES)
    except MemoryError:
        raise Unavailable(f"{DATA_FILE} cannot be read: this process has too little memory, see ulimit -v") from None


def key_text(key: bytes) -> str:
    """Return a key as text for a message."""
    return f"key {key[:40]!r}{'…' if len(key) > 40 else ''}"


def _where(name: str, key: bytes) -> str:
    if name.startswith("log."):
        try:
            return f"entry {index_of(key)}"
        except Damaged:
            pass
    return key_text(key)


def _text(path: Path) -> str | None:
    """Return None for what is not text. Raises WrongDirectory if the system refuses to read the file."""
    try:
        return path.read_text()
    except ValueError:
        return None
    except OSError as error:
        raise WrongDirectory(f"{path} cannot be read: {reason(error, path)}") from None
