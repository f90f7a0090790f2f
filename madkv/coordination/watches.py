"""A module that stored pickles name: version 0.1.0 had the class of a watch's changes here."""

from madkv.client.coordination.watches import Change

__all__ = ["Change"]
