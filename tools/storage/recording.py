"""Replays a recording of a process's writes, and generates the data files that a power loss could have left.

Crash model: synced data is durable. Each page written since the last sync may be lost, or persist in any of its
versions since then. A page may be torn, but sector writes are atomic (LMDB relies on this: a meta page update fits in
one sector). The file length may be the synced one or any later one.
"""

import os
import struct
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random

import attrs

from madkv.storage.directory.directory import DATA_FILE, FRONT_FILES
from madkv.storage.front_log import FILE_BYTES
from tools.common import preload

RECORDING_VARIABLE = "MADKV_RECORDING"
PAGE_BYTES = 4096
SECTOR_BYTES = 512
FILES = DATA_FILE, *FRONT_FILES
Images = dict[str, tuple[bytearray, int]]
"""The contents and the length of each file."""
_EVENT = struct.Struct("<cBBQQ")
_ACKNOWLEDGED = b"a"
_SOURCE = Path(__file__).with_name("recorder.c")


def build(directory: Path) -> Path:
    """Compile the recorder into a directory. Raises NoCompiler."""
    return preload.build(_SOURCE, directory)


def environment(library: Path, data_file: Path, **more: str) -> dict[str, str]:
    """Return the environment for a process with the recorder preloaded."""
    return os.environ | {"LD_PRELOAD": str(library), "MADKV_DATA_FILE": str(data_file)} | more


def acknowledgement(count: int) -> bytes:
    """Return the record that the writer appends once `count` steps are acknowledged."""
    return _EVENT.pack(_ACKNOWLEDGED, 1, 0, count, 0)


@attrs.frozen
class Event:
    """One record; see recorder.c. `at` is an offset, a length or a number of acknowledged steps."""

    type: bytes
    durable: bool
    at: int
    data: bytes
    file: str = DATA_FILE


def events(path: Path) -> Iterator[Event]:
    """Yield all records in chronological order."""
    with open(path, "rb") as file:
        while head := file.read(_EVENT.size):
            kind, number, durable, at, length = _EVENT.unpack(head)
            yield Event(kind, bool(durable), at, file.read(length), FILES[number - 1])


class Disk:
    """A model of one file: its durable contents, and the writes since the last sync."""

    def __init__(self) -> None:
        self.synced = bytearray()
        """The durable contents, without a trailing hole."""
        self.lengths = [0]
        """The file length at the last sync, and every length since."""
        self.unsynced: dict[int, list[bytes]] = {}
        """Page number -> the page's contents after each write since the last sync."""
        self.acknowledged: int | None = None

    def take(self, event: Event) -> None:
        """Apply one recorded event."""
        match event.type:
            case b"w":
                self._write(event)
            case b"t":
                self.lengths.append(event.at)
            case b"s":
                self._sync(list(self.unsynced))
                self.lengths = self.lengths[-1:]
            case b"a":
                self.acknowledged = event.at
            case kind:
                raise AssertionError(f"writes that bypass the recorder: {kind!r}")

    def _write(self, event: Event) -> None:
        end = event.at + len(event.data)
        first, last = event.at // PAGE_BYTES, (end - 1) // PAGE_BYTES
        for number in range(first, last + 1):
            page = bytearray(self._page(number))
            begin = max(event.at, number * PAGE_BYTES)
            part = event.data[begin - event.at : (number + 1) * PAGE_BYTES - event.at]
            at = begin - number * PAGE_BYTES
            page[at : at + len(part)] = part
            self.unsynced.setdefault(number, []).append(bytes(page))
        if end > self.lengths[-1]:
            self.lengths.append(end)
        if event.durable:  # an O_DSYNC write persists only itself and the file length that it needs
            self._sync(range(first, last + 1))
            self.lengths = [length for length in self.lengths if length >= end]

    def _sync(self, pages: Sequence[int]) -> None:
        for number in pages:
            end = (number + 1) * PAGE_BYTES
            if len(self.synced) < end:
                self.synced.extend(bytes(end - len(self.synced)))
            self.synced[end - PAGE_BYTES : end] = self.unsynced.pop(number)[-1]

    def _page(self, number: int) -> bytes:
        if versions := self.unsynced.get(number):
            return versions[-1]
        return bytes(self.synced[number * PAGE_BYTES : (number + 1) * PAGE_BYTES]).ljust(PAGE_BYTES, b"\0")

    def image(self, random: Random) -> tuple[bytearray, int]:
        """Return one possible crash image: its contents without a trailing hole, and its length."""
        image = bytearray(self.synced)
        kept, torn = random.choice((0.0, 0.1, 0.5, 0.9, 1.0)), random.choice((0.0, 0.0, 0.3))
        for number, versions in self.unsynced.items():
            if random.random() >= kept:
                continue
            begin, end = number * PAGE_BYTES, (number + 1) * PAGE_BYTES
            if len(image) < end:
                image.extend(bytes(end - len(image)))
            page = random.choice(versions)
            for at in range(0, PAGE_BYTES, SECTOR_BYTES):
                if random.random() >= torn:
                    image[begin + at : begin + at + SECTOR_BYTES] = page[at : at + SECTOR_BYTES]
        length = random.choice(self.lengths)
        del image[length:]
        return image, length


class Disks:
    """A Disk for each file of a store."""

    def __init__(self) -> None:
        self.files = {name: Disk() for name in FILES}

    @property
    def acknowledged(self) -> int | None:
        """The number of acknowledged steps."""
        return self.files[DATA_FILE].acknowledged

    def take(self, event: Event) -> None:
        """Apply one recorded event."""
        self.files[event.file].take(event)

    def images(self, random: Random) -> Images:
        """Return one possible crash image of each file."""
        return {name: disk.image(random) for name, disk in self.files.items()}

    def synced(self) -> Images:
        """Return the files without any write since their last sync."""
        return {name: (disk.synced.copy(), disk.lengths[0]) for name, disk in self.files.items()}


def write_images(directory: Path, images: Images) -> None:
    """Write a store's files. Those of the front log have a fixed length, from a preallocation that is not recorded."""
    for name, (image, length) in images.items():
        if name == DATA_FILE or length:
            write_image(directory / name, image, length if name == DATA_FILE else FILE_BYTES)


def write_image(path: Path, image: bytes | bytearray, length: int) -> None:
    """Write a crash image to a file."""
    with open(path, "wb") as file:
        file.write(image)
        file.truncate(length)
