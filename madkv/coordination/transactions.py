"""The released import path of `madkv.client.coordination.transactions`."""

from madkv.client.coordination.transactions import AsyncTransaction as Transaction
from madkv.client.coordination.transactions import Lease, TransactionAdapter

Adapted = TransactionAdapter

__all__ = ["Adapted", "Lease", "Transaction"]
