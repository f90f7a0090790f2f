"""Routing, sessions and retries, shared by all clients. No I/O."""
