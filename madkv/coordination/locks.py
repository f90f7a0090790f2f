"""The released import path of `madkv.client.coordination.locks`."""

from madkv.client.coordination.locks import AsyncLease, AsyncLock, Lease, Lock

__all__ = ["AsyncLease", "AsyncLock", "Lease", "Lock"]
