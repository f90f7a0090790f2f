"""Transactions at the leader."""
