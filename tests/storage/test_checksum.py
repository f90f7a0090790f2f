"""A record has the same checksum with and without zlib-ng."""

import random
import runpy
import sys
import zlib

from madkv.raft.messages import Entry, EntryKind
from madkv.storage import checksum
from madkv.storage.records import encode_entry, index_key, operation_prefix


def test_an_entry_has_the_checksum_that_zlib_computes():
    for size in 0, 1, 63, 64, 4097, 1 << 20:
        payload = random.Random(size).randbytes(size)
        data = operation_prefix(3) + payload
        expected = zlib.crc32(index_key(7) + data).to_bytes(4) + data
        assert encode_entry(Entry(7, 3, EntryKind.OPERATION, payload)) == expected


def test_zlib_is_used_where_zlib_ng_is_missing(monkeypatch):
    monkeypatch.setitem(sys.modules, "zlib_ng.zlib_ng", None)
    assert runpy.run_path(checksum.__file__)["crc32"] is zlib.crc32
