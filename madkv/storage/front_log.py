"""The front log, which makes new entries durable with one sync, until the data file *absorbs* them in its next commit.

LMDB syncs twice, so that a meta page never reaches the disk before the pages that it refers to. With one sync, a power
loss may *tear* the file. So the front log has two small files, which take turns. Each commit writes its own record and
that of the previous commit. The file that is not being written therefore has everything that has been acknowledged.

The records are numbered. The data file stores the last number that it has absorbed, and only later records count. While
it stores none, there is no front log, and any such files are left over. front_recovery.py says what a crash can leave.
"""

import logging
import struct
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from time import monotonic
from typing import Any

import lmdb
from lmdb.verify import VerifyError, verify

from madkv.limits import KIB, MIB
from madkv.raft.messages import Entry, EntryKind
from madkv.storage.directory.directory import FRONT_FILES, sync_directory
from madkv.storage.environment import ERRORS_OF_DAMAGE, LIBRARY, Unavailable
from madkv.storage.files import free_bytes, length, reserve
from madkv.storage.front_recovery import FrontFile
from madkv.storage.records import Damaged, StoreFailed, seal, unseal
from madkv.storage.trees import PageFile, Tree
from madkv.system.os_errors import reason

RECORD_BYTES_MAX = 128 * KIB
"""A longer batch goes straight to the data file. Writing it three times would cost more than the second sync."""
HELD_BYTES_MAX = 256 * KIB
"""The size of the entries that may wait for the data file. They must fit into its reserve."""
FILE_BYTES = 1 * MIB
FREE_BYTES_MIN = 128 * MIB
"""A disk with less free space gets no front log."""
CACHED_SECONDS = 1.0
"""For this long after they were read, the files are assumed to be in the page cache."""
NUMBER_BYTES = 8
_ENTRY = struct.Struct(">QQBI")  # index, term, kind, length

_log = logging.getLogger(__name__)


class FrontLog:
    """A directory's front log. Its methods may run on any thread, one at a time."""

    def __init__(self, directory: Path, absorbed: int | None, entries: list[Entry]) -> None:
        """Continue after the number that the data file stores, with the entries that were recovered after it."""
        self._directory = directory
        self._environments: list[Any] = []
        self._turn = 0
        self._previous: tuple[bytes, bytes] | None = None
        self._outdated: set[int] = set()  # the files that have only absorbed records
        self._room_bytes = 0
        self._cached_until = 0.0
        self._number = absorbed or 0
        self.is_announced = absorbed is not None
        """Whether the data file may store a number. The files must stay then, even if that commit has failed."""
        self.entries = entries
        """Those that the data file lacks. This list only grows, until `absorbed` replaces it."""

    @property
    def is_open(self) -> bool:
        """Whether this process has created the files."""
        return bool(self._environments)

    @property
    def number(self) -> int | None:
        """What the data file must store when it absorbs `entries`. None ends a front log that is not open."""
        return self._number if self.is_open else None

    def open(self) -> None:
        """Create the files, if the system allows that. They are used once the data file has stored `number`."""
        assert not self.is_announced and not self.is_open
        try:
            self._delete()
            if free_bytes(self._directory) < FREE_BYTES_MIN:
                return
            for path in [self._directory / name for name in FRONT_FILES]:
                self._environments.append(_open(path, map_size=FILE_BYTES, sync=False, mode=0o600))
                reserve(path, FILE_BYTES, unused_from=path.stat().st_size)
                self._environments[-1].sync(True)
            sync_directory(self._directory)
            self.is_announced = True
        except OSError, lmdb.Error:  # The data file takes all commits, and reports any lasting failure.
            self.close()

    def append(self, entries: Sequence[Entry]) -> bool:
        """Make entries durable. Return False if the data file must take them instead. Raises StoreFailed."""
        size_bytes = sum([entry.size_bytes for entry in entries])
        if size_bytes > min(self._room_bytes, RECORD_BYTES_MAX):
            return False
        self._number += 1
        key, environment = self._number.to_bytes(NUMBER_BYTES), self._environments[self._turn]
        record = key, seal(key, _encode(entries))
        try:
            if self._turn in self._outdated:
                self._load_files()
            with environment.begin(write=True) as txn:
                if self._turn in self._outdated:
                    txn.drop(environment.open_db(txn=txn), delete=False)
                if self._previous is not None:
                    txn.put(*self._previous)
                txn.put(*record)
        except lmdb.MapFullError, lmdb.DiskError, OSError:  # This file may be torn now, so it keeps its turn.
            self._room_bytes = 0
            return False
        except (lmdb.Error, Damaged) as error:  # Nothing is lost, since `entries` has all that the data file lacks.
            _log.warning("%s: replacing the damaged front log (%s). Check the disk", self._directory, error)
            self.close()
            return False
        self._sync(environment)
        self._outdated.discard(self._turn)
        self._turn, self._previous = 1 - self._turn, record
        self._room_bytes -= size_bytes
        self.entries += entries
        return True

    def _load_files(self) -> None:
        """Bring the files into the page cache. Raises like `_load`.

        They may have left it while the store was idle. LMDB reads through a memory map, where a bad sector is a SIGBUS.
        """
        if monotonic() >= self._cached_until:
            for name in FRONT_FILES:
                _load(self._directory / name)
            self._cached_until = monotonic() + CACHED_SECONDS

    def _sync(self, environment: Any) -> None:
        try:
            environment.sync(True)
        except lmdb.Error as error:
            raise StoreFailed(f"{self._directory / FRONT_FILES[self._turn]}: a commit failed: {error}") from error

    def absorbed(self) -> None:
        """Note that the data file has committed `entries` and `number`."""
        self.entries, self._previous, self._outdated = [], None, {0, 1}
        self.is_announced = self.is_open
        self._room_bytes = HELD_BYTES_MAX if self.is_open else 0

    def close(self) -> None:
        """Stop taking entries. If the data file does not expect the files, delete them."""
        while self._environments:
            self._environments.pop().close()
        self._room_bytes = 0
        if not self.is_announced:
            with suppress(OSError):
                self._delete()

    def _delete(self) -> None:
        for name in FRONT_FILES:
            (self._directory / name).unlink(missing_ok=True)


def read_files(directory: Path) -> list[FrontFile]:
    """Read both files. Raises like `read_file`."""
    return [read_file(directory / name) for name in FRONT_FILES]


def read_file(path: Path) -> FrontFile:
    """Return the intact records of a file, without changing it. LMDB is not used, since it may crash at a torn page.

    Raises Damaged if the file is missing, truncated or on a bad sector, and Unavailable after other errors.
    """
    try:
        _load(path)
        return _parse(path)
    except Damaged as error:
        raise Damaged(f"{error}. Unless it is put back, the last writes may be lost") from None
    except OSError as error:
        raise Unavailable(f"{path} cannot be read: {reason(error, path)}") from None


def _load(path: Path) -> None:
    """Read every sector of a file. Raises Damaged, or OSError if the file is not to blame."""
    try:
        if length(path) < FILE_BYTES:
            raise Damaged(f"{path.name} is missing or truncated")
        with path.open("rb") as file:
            file.read(FILE_BYTES)
    except OSError as error:
        if error.errno not in ERRORS_OF_DAMAGE:
            raise
        raise Damaged(f"{path.name} cannot be read: {error.strerror}") from None


def _parse(path: Path) -> FrontFile:
    try:
        is_torn = bool(verify(str(path), subdir=False))  # type: ignore[no-untyped-call]
    except VerifyError:
        is_torn = True
    records: dict[int, list[Entry]] = {}
    with suppress(Damaged), closing(PageFile(path)) as file:  # If both meta pages are damaged, `verify` has noticed.
        last, *earlier = file.commits()
        records = _intact_records(file, last.tables)
        if len(records) != last.tables.entries:
            is_torn = True
        # A flipped bit in a commit's number can make the last commit look like the earlier one.
        for commit in earlier:
            records |= _intact_records(file, commit.tables)
    return FrontFile(path.name, records, is_torn)


def _intact_records(file: PageFile, tree: Tree) -> dict[int, list[Entry]]:
    records = {}
    for found in file.walk(tree):
        if not isinstance(found, Damaged):
            key, record = found
            with suppress(Damaged):
                records[int.from_bytes(key)] = list(_decode(unseal(key, record)))
    return records


def _open(path: Path, **options: Any) -> Any:
    return lmdb.open(str(path), subdir=False, lock=False, lib_version=LIBRARY, **options)


def _encode(entries: Sequence[Entry]) -> bytes:
    return b"".join(
        [_ENTRY.pack(each.index, each.term, each.kind, len(each.payload)) + each.payload for each in entries]
    )


def _decode(data: bytes) -> Iterator[Entry]:
    at = 0
    while at < len(data):
        index, term, kind, size = _ENTRY.unpack_from(data, at)
        at += _ENTRY.size + size
        yield Entry(index, term, EntryKind(kind), data[at - size : at])
