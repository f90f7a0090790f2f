"""The released import path of `madkv.client.coordination.leases` and `locks`."""

from madkv.client.coordination.leases import AsyncLease, Lease
from madkv.client.coordination.locks import AsyncLock, Lock

__all__ = ["AsyncLease", "AsyncLock", "Lease", "Lock"]
