"""Which processes have glibc keep long buffers. It maps a block separately if it will return it to the kernel."""

import ctypes
import platform
import subprocess
import sys

import pytest

from tests.processes import ROOT

pytestmark = [
    pytest.mark.gate,
    pytest.mark.skipif(
        platform.python_implementation() != "CPython" or not hasattr(ctypes.CDLL(None), "mallinfo2"),
        reason="needs CPython and glibc 2.33",
    ),
]

PROBE = """
import ctypes

class Info(ctypes.Structure):
    _fields_ = [(name, ctypes.c_size_t) for name in "arena ordblks smblks hblks hblkhd a b c d e".split()]

mallinfo = ctypes.CDLL(None).mallinfo2
mallinfo.restype = Info
before = mallinfo().hblkhd
block = bytes(3 << 20)
print("returned" if mallinfo().hblkhd - before >= len(block) else "kept")
"""
CLIENTS = "from madkv import AsyncClient, BlockingClient, TwistedClient; from madkv.wire.boxes import blob, join_blob"


@pytest.mark.parametrize(
    ("program", "expected"),
    [
        (f"{CLIENTS}; blob(b'value', bytes(60_000))", "returned"),
        (f"{CLIENTS}; blob(b'value', bytes(70_000))", "kept"),
        (f"{CLIENTS}; join_blob({{b'value': bytes(65_535), b'value.1': b'x'}}, b'value')", "kept"),
        ("from tools.bench import pipelined; pipelined.main(['madkv', 'no address'])", "kept"),
        ("from madkv.runtime.reactor import installed_reactor; installed_reactor()", "kept"),
    ],
    ids=[
        "client with short values",
        "client that sends a long one",
        "client that receives a long one",
        "benchmark's client, whichever the store",
        "daemon",
    ],
)
def test_freed_memory_is_kept_only_by_daemons_and_after_a_long_value(program, expected):
    assert subprocess.check_output([sys.executable, "-c", program + PROBE], cwd=ROOT, text=True).strip() == expected
