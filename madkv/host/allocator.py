"""Settings of glibc's memory allocator. They affect the whole process, and do nothing with another C library."""

import ctypes
from contextlib import suppress

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8


def use_one_arena() -> None:
    """Have all threads share one heap. Each further arena reserves 64 MiB of address space."""
    _set(_M_ARENA_MAX, 1)


def keep_freed_memory(block_bytes_max: int, kept_bytes_max: int) -> None:
    """Reuse freed blocks of up to `block_bytes_max`, and keep up to `kept_bytes_max` of them at the end of the heap.

    By default, a long buffer goes back to the kernel, and each page of the next one then costs a fault.
    """
    _set(_M_MMAP_THRESHOLD, block_bytes_max)
    _set(_M_TRIM_THRESHOLD, kept_bytes_max)
    use_one_arena()  # Otherwise each thread would keep that much.


def _set(parameter: int, value: int) -> None:
    with suppress(AttributeError):
        ctypes.CDLL(None).mallopt(parameter, value)
