"""Reading a small file costs memory in proportion to the file, and not to the limit."""

import random
import tracemalloc
from pathlib import Path

import pytest

from madkv.limits import KIB
from madkv.system.small_files import BYTES_MAX, read_bytes


def test_a_short_file_needs_no_buffer_as_large_as_the_limit(tmp_path: Path) -> None:
    path = tmp_path / "ca.pem"
    path.write_bytes(bytes(KIB))
    tracemalloc.start()
    try:
        assert read_bytes(path) == bytes(KIB)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < BYTES_MAX // 8


def test_a_file_is_read_whole_up_to_the_limit(tmp_path: Path) -> None:
    path, content = tmp_path / "bundle.pem", random.Random(1).randbytes(BYTES_MAX)
    path.write_bytes(content)
    assert read_bytes(path) == content
    path.write_bytes(content + b"\n")
    with pytest.raises(OSError, match="larger than 4 MiB"):
        read_bytes(path)
