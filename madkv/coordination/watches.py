"""The released import path of `madkv.client.coordination.watches`."""

from madkv.client.coordination.watches import START, Change, Watch

__all__ = ["START", "Change", "Watch"]
