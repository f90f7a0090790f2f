"""A compatibility alias, needed to unpickle the results of `get_many` that were pickled by version 0.2.0."""

from madkv.model.arguments import ValuesByKey

__all__ = ["ValuesByKey"]
