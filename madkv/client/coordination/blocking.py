"""A released import path of classes that are now in `madkv.client.blocking`."""

from madkv.client.blocking.leases import BlockingLease, BlockingLock, BlockingSemaphore
from madkv.client.blocking.transactions import BlockingTransaction
from madkv.client.blocking.watches import BlockingLiveCopy, BlockingWatch

__all__ = [
    "BlockingLease",
    "BlockingLiveCopy",
    "BlockingLock",
    "BlockingSemaphore",
    "BlockingTransaction",
    "BlockingWatch",
]
