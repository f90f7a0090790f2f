"""A compatibility alias, needed to unpickle the changes that were pickled by release 0e996ea."""

from madkv.client.coordination.watches import Change

__all__ = ["Change"]
