"""Crash tests and measurements of the LMDB store."""
