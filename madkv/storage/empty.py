"""A cache of key ranges that are known to be empty, so that scans need not revisit their tombstones."""

from bisect import bisect_left, bisect_right

Range = tuple[bytes, bytes]
"""All keys with low <= key < high."""


class EmptyRanges:
    """Disjoint, sorted key ranges that contain no pairs."""

    __slots__ = ("_highs", "lows")

    def __init__(self) -> None:
        self.lows: list[bytes] = []
        self._highs: list[bytes] = []

    def around(self, edge: bytes) -> Range:
        """Return the range that contains or touches the boundary `edge`, or a zero-width range if there is none."""
        at = bisect_left(self._highs, edge)
        if at < len(self.lows) and self.lows[at] <= edge:
            return self.lows[at], self._highs[at]
        return edge, edge

    def add(self, low: bytes, high: bytes) -> Range:
        """Add a range, merging it with any that it touches. Return the merged range."""
        first, last = bisect_left(self._highs, low), bisect_right(self.lows, high)
        if first < last:
            low, high = min(low, self.lows[first]), max(high, self._highs[last - 1])
        self.lows[first:last], self._highs[first:last] = [low], [high]
        return low, high

    def take_out(self, key: bytes) -> None:
        """Exclude a key that now has a value, splitting its range."""
        at = bisect_right(self._highs, key)
        if at < len(self.lows) and self.lows[at] <= key:
            low, high = self.lows[at], self._highs[at]
            after = key + b"\0"
            parts = [each for each in ((low, key), (after, high)) if each[0] < each[1]]
            self.lows[at : at + 1], self._highs[at : at + 1] = [low for low, _ in parts], [high for _, high in parts]
