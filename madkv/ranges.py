"""Forwards a released import path: the manual of 0.1.0 refers AMP scripts to it for the encoding of ranges."""

from madkv.model.ranges import EVERYTHING, NOTHING, KeyRange, Ownership

__all__ = ["EVERYTHING", "NOTHING", "KeyRange", "Ownership"]
