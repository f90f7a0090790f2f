"""A backward-compatible import path for `madkv.client.core.pairs`."""

from madkv.client.core.pairs import AsyncPairs, PairsIterator

__all__ = ["AsyncPairs", "PairsIterator"]
