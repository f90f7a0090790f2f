"""Applied writes that are not yet flushed to LMDB, and reads that see them together with the stored pairs.

An operation is applied to an overlay in memory as soon as it is committed; after a crash, the log on disk still has it.
From time to time one LMDB commit writes the whole overlay. `freeze` sets the overlay aside for that commit and begins a
new one; `thaw` drops the old one when the commit has ended. So a read looks at three layers, newest first: the writes
applied since `freeze`, those that are being committed, and the store. It must not skip the second one: those writes are
in the store only after the commit, and a reader cannot know whether the store already shows them.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Container, Generator, Iterator
from itertools import islice
from typing import Protocol

from madkv.storage.batch import Table
from madkv.storage.empty import EmptyRanges

PAIR_OVERHEAD_BYTES = 200
"""The approximate memory for one pair in an overlay, in addition to its key and value."""
FEW_KEYS = 64
"""Up to this many new keys are inserted into the sorted list one by one, which is faster than to sort it again."""
TOMBSTONE_RUN = 32
"""After so many removed keys in a row, a walk notes that it has passed them. Fewer are passed as fast as noted."""


Walk = Generator[tuple[bytes, bytes | None], None, None]
"""Keys in order with their values. The value is None if the key was removed, or if an overlay has the value."""
Changed = tuple[Container[bytes], Container[bytes]]
"""The keys in both overlays."""


class PairStore(Protocol):
    """The store under the overlays."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None."""

    def exists(self, key: bytes) -> bool:
        """Return whether a key exists, without reading its value."""

    def walk(self, start: bytes, before: bytes | None, reverse: bool, changed: Changed) -> Walk:
        """Return the keys with start <= key < before, and their values. None as `before` stands for no end.

        The values of `changed` keys are not read: they are None.
        """

    def open_pairs(self) -> tuple[Iterator[tuple[bytes, bytes]], Callable[[], None]]:
        """Return all pairs as they are now, in key order, and what releases the store's state.

        Later commits do not change them. Any thread may read them, until the state is released.
        """


class _Overlay:
    """Changes by key."""

    __slots__ = ("_keys", "has_removed", "values")

    def __init__(self) -> None:
        self.values: dict[bytes, bytes | None] = {}
        """None for a key that was removed."""
        self.has_removed = False
        """Whether any key was ever removed here."""
        self._keys: list[bytes] = []  # sorted; without the keys that were added after the last scan

    def drop(self, key: bytes) -> None:
        """Drop the change of a key."""
        del self.values[key]
        at = bisect_left(self._keys, key)
        if at < len(self._keys) and self._keys[at] == key:
            del self._keys[at]

    def keys(self, start: bytes, before: bytes | None, reverse: bool) -> Iterator[bytes]:
        """Return the keys with start <= key < before, in order or in reverse order.

        They are sorted here and not when they are added, since most overlays are never scanned.
        """
        keys = self._keys
        added = islice(reversed(self.values), len(self.values) - len(keys))
        if len(self.values) - len(keys) > FEW_KEYS:
            keys += added
            keys.sort()
        else:
            for key in added:
                insort(keys, key)
        places = range(bisect_left(keys, start), len(keys) if before is None else bisect_left(keys, before))
        return map(keys.__getitem__, reversed(places) if reverse else places)


class OverlaidPairs:
    """The pairs as of the last applied operation: those of a store, under the changes that it does not have yet."""

    def __init__(self, store: PairStore) -> None:
        self._store = store
        self._filling = _Overlay()
        self._frozen = _Overlay()
        self.waiting_bytes = 0
        """The approximate size of the changes that no commit has taken yet."""
        # Removed keys stay in the overlays, and in the store, until they are committed. A thousand transactions in one
        # entry may read the same range, so each row of removed keys must be passed only once.
        self._empty = EmptyRanges()

    @property
    def waiting_pairs(self) -> int:
        """Return the number of changes that no commit has taken yet."""
        return len(self._filling.values)

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`, or None."""
        for overlay in (self._filling, self._frozen):
            if key in overlay.values:
                return overlay.values[key]
        return self._store.get(key)

    def exists(self, key: bytes) -> bool:
        """Return whether `key` exists. This reads no value from the store, since a value may be long."""
        if key in (changes := self._filling.values) or key in (changes := self._frozen.values):
            return changes[key] is not None
        return self._store.exists(key)

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of `key`."""
        values = self._filling.values
        if key in values:
            self.waiting_bytes += len(value) - len(values[key] or b"")
        else:
            self.waiting_bytes += PAIR_OVERHEAD_BYTES + len(key) + len(value)
        values[key] = value
        if self._empty.lows:
            self._empty.take_out(key)

    def delete(self, key: bytes) -> bool:
        """Remove `key` if it exists. Return whether it existed."""
        if not self.exists(key):
            return False
        filling = self._filling
        if key in filling.values and key not in self._frozen.values and not self._store.exists(key):
            # It has come and gone since the last commit, as in a queue. Scans would have to pass all such keys.
            self.waiting_bytes -= PAIR_OVERHEAD_BYTES + len(key) + len(filling.values[key] or b"")
            filling.drop(key)
        else:
            self.put(key, b"")
            filling.values[key] = None
            filling.has_removed = True
        return True

    def walk(self, start: bytes = b"", before: bytes | None = None, reverse: bool = False) -> Walk:
        """Return the keys with start <= key < before, and their values, in order or in reverse order.

        None as `before` stands for no end. A removed key may still appear, with None as its value. So a reader can
        limit the number of keys that it looks at, and not only the number of pairs. Nothing may be applied until the
        reader has closed this generator.
        """
        if self._filling.has_removed or self._frozen.has_removed:
            return self._walk_past_removed(start, before, reverse)
        return self._walk_all(start, before, reverse)

    def _walk_past_removed(self, start: bytes, before: bytes | None, reverse: bool) -> Walk:
        """Do what `walk` says, but skip the removed keys that an earlier walk has passed."""
        empty = self._empty
        near = before if reverse else start  # where the row of removed keys begins that is being passed
        while True:
            passed = TOMBSTONE_RUN - 1  # Note the first one at once: in a queue, it follows those of earlier walks.
            if near is not None:
                low, high = empty.around(near)
                start, before = (start, low) if reverse else (high, before)
            for pair in self._walk_all(start, before, reverse):
                yield pair
                if pair[1] is not None:
                    near = None
                    continue
                key = pair[0]
                if near is None:
                    near, passed = key + b"\0" if reverse else key, 0
                passed += 1
                if passed % TOMBSTONE_RUN == 0:
                    far = key if reverse else key + b"\0"
                    if far not in (empty.add(far, near) if reverse else empty.add(near, far)):
                        break  # An earlier walk has passed the next ones.
            else:
                return

    def _walk_all(self, start: bytes, before: bytes | None, reverse: bool) -> Walk:
        """Return all keys of the three layers."""
        overlays = self._frozen, self._filling
        walk = self._store.walk(start, before, reverse, (self._filling.values, self._frozen.values))
        for overlay in overlays:
            keys = overlay.keys(start, before, reverse)
            first = next(keys, None)
            if first is not None:
                walk = _overlaid(walk, first, keys, overlay.values, reverse)
        return walk

    def pairs(self, start: bytes = b"", before: bytes | None = None) -> Generator[tuple[bytes, bytes], None, None]:
        """Return the pairs with start <= key < before in key order. Nothing may be applied during the iteration."""
        return ((key, value) for key, value in self.walk(start, before) if value is not None)

    def read_view(self) -> "OverlayReadView":
        """Return all pairs as they are now. Later operations do not change them.

        Close the cut soon: LMDB cannot reuse free pages while it is open.
        """
        return OverlayReadView(*self._store.open_pairs(), {**self._frozen.values, **self._filling.values})

    def freeze(self) -> Table:
        """Return all changes since the last call, for a commit that begins now. `thaw` must follow before the next."""
        assert not self._frozen.values, "the last commit has not ended"
        self._frozen, self._filling = self._filling, _Overlay()
        self.waiting_bytes = 0
        return self._frozen.values

    def thaw(self) -> None:
        """Drop the changes of the last `freeze`: their commit has ended, and the store has them."""
        self._frozen, self._empty = _Overlay(), EmptyRanges()

    def forget(self) -> None:
        """Drop all changes: a snapshot was installed and has replaced the store's pairs."""
        self._filling, self._frozen = _Overlay(), _Overlay()
        self.waiting_bytes = 0
        self._empty = EmptyRanges()


class OverlayReadView:
    """The pairs as of one applied operation. They can be read once, on any thread, which must end before `close`."""

    def __init__(self, stored: Iterator[tuple[bytes, bytes]], close: Callable[[], None], changes: Table) -> None:
        self._stored = stored
        self.close = close
        self._changes = changes

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        """Return the pairs in key order."""
        keys = iter(sorted(self._changes))
        walk = _overlaid(self._stored, next(keys, None), keys, self._changes, reverse=False)
        return ((key, value) for key, value in walk if value is not None)


def _overlaid(
    under: Iterator[tuple[bytes, bytes | None]],
    following: bytes | None,
    keys: Iterator[bytes],
    changes: Table,
    reverse: bool,
) -> Walk:
    """Return the keys and values `under` an overlay, with the changes of the overlay applied.

    The changed keys are `following` and then `keys`, in the same order as `under`.
    """
    for pair in under:
        key = pair[0]
        while following is not None and (following > key if reverse else following < key):
            yield following, changes[following]
            following = next(keys, None)
        if following == key:
            yield key, changes[key]
            following = next(keys, None)
        else:
            yield pair
    while following is not None:
        yield following, changes[following]
        following = next(keys, None)
