"""Queries the nodes of a cluster, and judges its health."""
