"""Coordination primitives for all clients: transactions, locks, leases, semaphores, watches and live copies.

Start with transactions.py. store_ops.py is the interface to the client core; aio.py adapts the primitives to
asyncio, and `madkv.client.blocking` to the blocking client.
"""
