"""Helpers for fuzz targets: draw structured input from bytes, and tell rejections from bugs."""

from collections.abc import Callable, Sequence
from typing import TypeVar

from madkv.errors import MadKVError

T = TypeVar("T")


def refused[T](declared: type[Exception] | tuple[type[Exception], ...], decode: Callable[[], T]) -> T | None:
    """Return the decoder's result, or None if it raised a declared error. Any other error propagates."""
    try:
        return decode()
    except declared as error:
        # A MadKVError is shown to users verbatim, so it must be one line. Callers wrap a ValueError themselves.
        assert not isinstance(error, MadKVError) or (str(error) and "\n" not in str(error)), repr(error)
        return None


def accepted(declared: type[Exception] | tuple[type[Exception], ...], check: Callable[[], object]) -> bool:
    """Return whether `check` returns rather than raising a declared error. Any other error propagates."""
    return refused(declared, lambda: [check()]) is not None


class Draw:
    """Derives choices deterministically by consuming the fuzzer's bytes.

    Once the bytes are exhausted, every choice is the first option, every number is 0 and every text is empty.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    @property
    def more(self) -> bool:
        """Whether any bytes remain."""
        return self._at < len(self._data)

    def take(self, count: int) -> bytes:
        """Consume up to `count` bytes."""
        found = self._data[self._at : self._at + count]
        self._at += len(found)
        return found

    def rest(self) -> bytes:
        """Consume all remaining bytes."""
        return self.take(len(self._data))

    def byte(self) -> int:
        """Draw an integer from 0 to 255."""
        return (self.take(1) or b"\0")[0]

    def number(self, size_bytes: int) -> int:
        """Draw an unsigned integer of up to `size_bytes` bytes."""
        return int.from_bytes(self.take(size_bytes))

    def choice(self, options: Sequence[T]) -> T:
        """Draw one of at most 256 options."""
        return options[self.byte() % len(options)]

    def text(self) -> bytes:
        """Draw a byte string. A length byte of 252 or more yields a long one, near the key or AMP value limit."""
        size = self.byte()
        if size < 252:
            return self.take(size)
        repeated = self.take(1) or b"x"
        return repeated * (508 + self.byte() if size < 254 else 65_500 + self.byte())
