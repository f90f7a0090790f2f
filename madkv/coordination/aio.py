"""The released import path of `madkv.client.coordination.aio`, with the released class names."""

from madkv.client.coordination.aio import AsyncioLease, AsyncioLock, AsyncioSemaphore

LoopLease = AsyncioLease
LoopLock = AsyncioLock
LoopSemaphore = AsyncioSemaphore

__all__ = ["LoopLease", "LoopLock", "LoopSemaphore"]
