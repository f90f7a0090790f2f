"""The released import path of `madkv.client.coordination.blocking`."""

from madkv.client.coordination.blocking import (
    BlockingLease,
    BlockingLiveCopy,
    BlockingLock,
    BlockingSemaphore,
    BlockingTransaction,
    BlockingWatch,
)

__all__ = [
    "BlockingLease",
    "BlockingLiveCopy",
    "BlockingLock",
    "BlockingSemaphore",
    "BlockingTransaction",
    "BlockingWatch",
]
