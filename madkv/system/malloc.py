"""All tuning of glibc's memory allocator. It affects the whole process, and does nothing with another C library."""

from contextlib import suppress
from functools import cache

from madkv.limits import BOX_BYTES_MAX, MIB

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8


def use_one_arena() -> None:
    """Have all threads share one heap. Each further arena reserves 64 MiB of address space."""
    _mallopt(_M_ARENA_MAX, 1)


def keep_freed_memory(block_bytes_max: int, kept_bytes_max: int) -> None:
    """Reuse freed blocks of up to `block_bytes_max`, and keep up to `kept_bytes_max` of them at the end of the heap.

    By default, a long buffer goes back to the kernel, and each page of the next one then costs a fault.
    """
    _mallopt(_M_MMAP_THRESHOLD, block_bytes_max)
    _mallopt(_M_TRIM_THRESHOLD, kept_bytes_max)
    use_one_arena()  # Otherwise each thread would keep that much.


def expect_long_values() -> None:
    """Have a client reuse the buffers of long values. Call this only once it meets one, since it costs memory."""
    _raise_thresholds(2 * BOX_BYTES_MAX)


def expect_scans() -> None:
    """Keep a client's heap from shrinking after each scan, which would cause page faults in the next one."""
    _raise_thresholds(MIB)


def trim_heap() -> None:
    """Return the heap's free pages to the kernel."""
    import ctypes

    with suppress(AttributeError):
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


@cache
def _raise_thresholds(block_bytes: int) -> None:
    """Free a block that was never touched. glibc then reuses shorter ones, and keeps twice that much.

    Unlike `mallopt`, this yields to the settings of the program around the client. See the dynamic threshold in
    mallopt(3).
    """
    bytes(block_bytes)


def _mallopt(parameter: int, value: int) -> None:
    import ctypes  # The line client starts faster without it.

    with suppress(AttributeError):
        ctypes.CDLL(None).mallopt(parameter, value)
