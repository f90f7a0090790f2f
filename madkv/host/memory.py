"""Returns unused memory to the operating system."""

import ctypes
import gc
from contextlib import suppress


def release_memory() -> None:
    """Collect cyclic garbage, and shrink the heap. An idle process would do neither by itself."""
    gc.collect()
    with suppress(AttributeError):  # Only glibc has this call.
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))
