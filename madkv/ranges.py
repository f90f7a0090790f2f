"""Forwards a released import path: the manual of e9d9a0f refers AMP scripts to it for the encoding of ranges."""

from madkv.model.ranges import EVERYTHING, NOTHING, KeyRange, Ownership

__all__ = ["EVERYTHING", "NOTHING", "KeyRange", "Ownership"]
