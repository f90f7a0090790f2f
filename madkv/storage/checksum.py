"""CRC-32. zlib-ng computes the same values as zlib, several times as fast, but has no wheel for some platforms."""

try:
    from zlib_ng.zlib_ng import crc32
except ImportError:
    from zlib import crc32

__all__ = ["crc32"]
