"""The interface between the state machine and the store of its pairs."""

from collections.abc import Generator, Mapping
from typing import Protocol


class Table(Protocol):
    """Sorted keys and their values, as of the last applied write.

    One entry may hold a thousand writes to keys with large values, so a write reads the old value only if it needs it.
    """

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""

    def exists(self, key: bytes) -> bool:
        """Return whether `key` exists, in time independent of the value's size."""

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of `key`."""

    def delete(self, key: bytes) -> bool:
        """Remove `key` if it exists. Return whether it existed."""

    def pairs(self, start: bytes, before: bytes | None, keys_only: bool = False) -> Generator[tuple[bytes, bytes]]:
        """Return the pairs with start <= key < before in key order. If `before` is None, the range is unbounded.

        With `keys_only`, the values are not read, and are empty. The store must not be modified until the generator is
        closed.
        """

    @property
    def waiting_bytes(self) -> int:
        """The approximate size of the changes that await the next flush."""

    @property
    def waiting_pairs(self) -> int:
        """The number of changes that await the next flush."""

    def freeze(self) -> Mapping[bytes, bytes | None]:
        """Return all changes since the last call, for a flush that starts now. A deleted key has the value None."""


class Pairs(Table, Protocol):
    """The key-value store that writes are applied to. It includes hidden keys (`madkv.state.expiry`)."""

    @property
    def index(self) -> Table:
        """The rows of the expiry indexes."""
