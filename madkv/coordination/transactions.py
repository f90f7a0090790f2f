"""The released import path of `madkv.client.coordination.transactions`."""

from madkv.client.coordination.transactions import Adapted, Lease, Transaction

__all__ = ["Adapted", "Lease", "Transaction"]
