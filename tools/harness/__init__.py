"""Runs real clusters and line clients as subprocesses, for tools and tests. Start with `cluster` and `fleet`."""
