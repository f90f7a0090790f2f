"""The released import path of `madkv.client.coordination.aio`."""

from madkv.client.coordination.aio import LoopLease, LoopLock, LoopSemaphore

__all__ = ["LoopLease", "LoopLock", "LoopSemaphore"]
