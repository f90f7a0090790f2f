"""Connections under Twisted."""
