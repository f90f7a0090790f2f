"""A compatibility alias, needed to unpickle the changes that were pickled by version 0.1.0."""

from madkv.client.coordination.watches import Change

__all__ = ["Change"]
