"""The released import path of `madkv.client.coordination.semaphores`."""

from madkv.client.coordination.semaphores import AsyncSemaphore, Semaphore

__all__ = ["AsyncSemaphore", "Semaphore"]
