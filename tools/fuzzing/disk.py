"""Fuzz targets for on-disk data: checksummed records, the identity file and LMDB pages."""

import atexit
import shutil
import struct
import tempfile
from functools import cache
from pathlib import Path

from madkv.raft.configuration import DISK_ID_BYTES, Configuration
from madkv.raft.messages import Entry, EntryKind, HardState
from madkv.storage import records
from madkv.storage.batch import Batch
from madkv.storage.directory.directory import DATA_FILE, Identity, WrongDirectory, parse_disk_id
from madkv.storage.index import LogIndex
from madkv.storage.offline.check import Report, check_pages
from madkv.storage.records import Damaged
from madkv.storage.trees import used_bytes
from tools.fixtures.stores import commit, entries, entry, opened
from tools.fuzzing.draw import accepted, refused


def stored_records(data: bytes) -> None:
    """Log and metadata records, with bad and with valid checksums, and the log index built from them."""
    key, content = data[:8], data[8:]
    refused(records.Damaged, lambda: records.unseal(key, content))
    assert records.unseal(key, records.seal(key, content)) == content
    refused(records.Damaged, lambda: records.decode_entry(key, content))
    entry = refused(records.Damaged, lambda: records.decode_entry(key, records.seal(key, content)))
    if entry is not None:
        assert records.encode_entry(entry) == records.seal(key, content)
        assert records.index_key(records.index_of(key)) == key
        _index(entry)
    state = refused(records.Damaged, lambda: records.decode_hard_state(content))
    assert state is None or records.encode_hard_state(state) == content
    meta = refused(records.Damaged, lambda: records.decode_meta(content))
    assert meta is None or records.encode_meta(meta) == content


def _index(entry: Entry) -> None:
    index = LogIndex(entry.index - 1, 0, Configuration(frozenset()))
    if accepted(ValueError, lambda: index.append(entry)):
        assert (index.last_index, index.term_of(entry.index)) == (entry.index, entry.term)
        assert len(index.configurations) == 1 + (entry.kind is EntryKind.CONFIGURATION)


def identity(data: bytes) -> None:
    """The IDENTITY and CREATING files, which operators can edit."""
    text = data.decode("utf-8", "surrogateescape")
    found = refused((ValueError, WrongDirectory), lambda: Identity.from_json(text))
    if found is not None:
        assert len(found.disk) == DISK_ID_BYTES
        assert Identity.from_json(found.to_json()) == found
        (found.cluster + found.node).encode()
    disk = parse_disk_id(text)
    assert disk is None or len(disk) == DISK_ID_BYTES


# --- LMDB pages -------------------------------------------------------------------------------------------------------

_PAGE_BYTES = 4096
_FIELDS = struct.Struct(">BHB")  # page number, offset in the page, byte count


@cache
def _image() -> bytes:
    """Return a small data file with branch pages, long values, a free list and an inactive table."""
    with tempfile.TemporaryDirectory(prefix="madkv-fuzz-") as name:
        store = opened(f"{name}/store")
        pairs = {b"%03d" % number: b"v" * 100 for number in range(100)} | {b"long": b"v" * 10_000}
        commit(store, Batch(HardState(1), (*entries(1, 60), entry(61, payload=b"e" * 9000)), pairs, {b"t": b"0"}, 50))
        commit(store, Batch(None, entries(62, 70), dict.fromkeys(list(pairs)[::3]), {}, 60))
        used = store.file.used_bytes
        store.close()
        return Path(name, "store", DATA_FILE).read_bytes()[:used]


@cache
def _scratch() -> Path:
    """Return the path of a per-process scratch file, on tmpfs if available."""
    memory = Path("/dev/shm")
    directory = tempfile.mkdtemp(prefix="madkv-fuzz-", dir=memory if memory.is_dir() else None)
    atexit.register(shutil.rmtree, directory)
    return Path(directory, DATA_FILE)


def pages(data: bytes) -> None:
    """The page checker, on an LMDB data file with a few corrupted bytes."""
    image, is_same = bytearray(_image()), True
    for at in range(0, len(data) - _FIELDS.size, _FIELDS.size + 8):
        page, offset, count = _FIELDS.unpack_from(data, at)
        place = page * _PAGE_BYTES % len(image) + offset % _PAGE_BYTES
        new = data[at + _FIELDS.size : at + _FIELDS.size + 1 + count % 8]
        is_same = is_same and image[place : place + len(new)] == new
        image[place : place + len(new)] = new
    data_file = _scratch()
    data_file.write_bytes(image)
    try:
        if used_bytes(data_file) > len(image):
            return  # `check_data` detects truncation first, and then skips the page check
    except Damaged:  # LMDB would not open this file either
        assert not is_same
        return
    report = Report()
    check_pages(data_file, report, lambda table, done, total: None)
    assert not is_same or not report.damage
    assert all("\n" not in str(damage) for damage in report.damage.values())
