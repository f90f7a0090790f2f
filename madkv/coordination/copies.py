"""The released import path of `madkv.client.coordination.live_copy`."""

from madkv.client.coordination.live_copy import AsyncLiveCopy, LiveCopy

__all__ = ["AsyncLiveCopy", "LiveCopy"]
