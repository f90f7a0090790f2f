"""YCSB's number generators, which choose the record for a request and scatter key numbers.

Constants and algorithms follow YCSB 0.17 (`site.ycsb.generator`) so that request streams have the same shape. The
zipfian generator is from Gray et al., "Quickly Generating Billion-Record Synthetic Databases", SIGMOD 1994; scattering
uses FNV over the number's eight octets, lowest first. The random source is always an argument.
"""

from collections.abc import Callable
from functools import lru_cache
from random import Random

FNV_OFFSET_BASIS_64 = 0xCBF29CE484222325
FNV_PRIME_64 = 0x100000001B3
MASK_64 = (1 << 64) - 1
FNV_PRIME_POWERS = [pow(FNV_PRIME_64, octets, 1 << 64) for octets in range(9)]
"""Hashing a zero octet just multiplies by the prime, so all leading zeros collapse into one multiplication."""

ZIPFIAN_CONSTANT = 0.99
SCRAMBLED_ITEMS = 10_000_000_000
"""Fixed item count of the scrambled zipfian, independent of the number of records."""
SCRAMBLED_ZETA = 26.46902820178302
"""zeta(SCRAMBLED_ITEMS, ZIPFIAN_CONSTANT), precomputed because the sum would take minutes."""


def fnv_hash_64(number: int) -> int:
    """Return YCSB's 64-bit FNV hash of a number in [0, 2**63): the absolute value of the signed result."""
    hashed = FNV_OFFSET_BASIS_64
    octets_left = 8
    while number:
        hashed = ((hashed ^ (number & 0xFF)) * FNV_PRIME_64) & MASK_64
        number >>= 8
        octets_left -= 1
    hashed = (hashed * FNV_PRIME_POWERS[octets_left]) & MASK_64
    return hashed if hashed < 1 << 63 else (1 << 64) - hashed


@lru_cache(maxsize=256)
def zeta(count: int, theta: float, start: int = 0, total: float = 0.0) -> float:
    """Return the sum of 1 / i**theta for i from 1 to `count`, continuing from the partial sum `total` at `start`.

    Cached because every client of a benchmark needs the same sums, which have one term per record.
    """
    for index in range(start, count):
        total += 1 / (index + 1) ** theta
    return total


class Zipfian:
    """Zipfian generator: draws item i, counted from 0, with probability roughly proportional to 1 / (i + 1)**theta."""

    def __init__(self, random: Random, items: int, zeta_items: float | None = None) -> None:
        if items < 1:
            raise ValueError("a zipfian distribution needs at least one item")
        self._random = random.random
        self._theta = ZIPFIAN_CONSTANT
        self._alpha = 1 / (1 - self._theta)
        self._zeta_2 = zeta(2, self._theta)
        self._second = 1 + 0.5**self._theta
        self._items = items
        self._zeta = zeta(items, self._theta) if zeta_items is None else zeta_items
        self._eta = self._eta_now()

    def _eta_now(self) -> float:
        if self._items <= 2:
            return 0.0  # the first two items are special-cased before eta is used
        return (1 - (2 / self._items) ** (1 - self._theta)) / (1 - self._zeta_2 / self._zeta)

    def grow(self, items: int) -> None:
        """Raise the item count. As in YCSB, a decrease is ignored, since it would require recomputing the sum."""
        if items > self._items:
            self._zeta = zeta(items, self._theta, self._items, self._zeta)
            self._items = items
            self._eta = self._eta_now()

    def __call__(self) -> int:
        drawn = self._random()
        scaled = drawn * self._zeta
        if scaled < 1:
            return 0
        if scaled < self._second:
            return 1
        return int(self._items * (self._eta * (drawn - 1) + 1) ** self._alpha)


class ScrambledZipfian:
    """Zipfian generator over 0 to `items` - 1, with the popular items scattered across the range."""

    def __init__(self, random: Random, items: int) -> None:
        self._zipfian = Zipfian(random, SCRAMBLED_ITEMS + 1, SCRAMBLED_ZETA)
        self._items = items

    def __call__(self) -> int:
        return fnv_hash_64(self._zipfian()) % self._items


class AcknowledgedCounter:
    """Issues consecutive numbers and tracks the contiguous prefix that has been acknowledged."""

    def __init__(self, start: int) -> None:
        self._next = start
        self.last = start - 1
        """End of the acknowledged prefix, inclusive. Never decreases, and stays below the next number."""
        self._ahead: set[int] = set()

    def __call__(self) -> int:
        self._next += 1
        return self._next - 1

    def acknowledge(self, number: int) -> None:
        """Mark an issued number as complete. Lower numbers may still be outstanding."""
        assert self.last < number < self._next, "acknowledged twice, or never handed out"
        self._ahead.add(number)
        while self.last + 1 in self._ahead:
            self._ahead.remove(self.last + 1)
            self.last += 1


class SkewedLatest:
    """Draws from a counter's acknowledged numbers, favouring the most recent."""

    def __init__(self, random: Random, counter: AcknowledgedCounter) -> None:
        self._counter = counter
        # YCSB passes the last number rather than the count, which drops the least likely item.
        self._zipfian = Zipfian(random, max(1, counter.last))

    def __call__(self) -> int:
        newest = self._counter.last
        self._zipfian.grow(newest)
        return newest - self._zipfian()


def uniform(random: Random, low: int, high: int) -> Callable[[], int]:
    """Return a uniform generator over `low` to `high`, inclusive."""
    draw, span = random.random, high - low + 1
    return lambda: low + int(draw() * span)


def length(random: Random, distribution: str, low: int, high: int) -> Callable[[], int]:
    """Return a field or scan length generator: `constant` (always `high`), `uniform` or `zipfian` (mostly short)."""
    match distribution:
        case "constant":
            return lambda: high
        case "uniform":
            return uniform(random, low, high)
        case "zipfian":
            zipfian = Zipfian(random, high - low + 1)
            return lambda: low + zipfian()
    raise ValueError(f"unknown length distribution {distribution!r} (known: constant, uniform, zipfian)")
