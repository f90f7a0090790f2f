"""The released import path of `madkv.client.core.pairs`."""

from madkv.client.core.pairs import AsyncPairs, PairsIterator

__all__ = ["AsyncPairs", "PairsIterator"]
