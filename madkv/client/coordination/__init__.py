"""Coordination primitives for all clients: transactions, locks, leases, semaphores, watches and live copies.

Start with transactions.py. store_ops.py is the interface to the client core; blocking.py and aio.py adapt the
primitives to those two clients.
"""
