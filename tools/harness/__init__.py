"""Clusters of real processes, for tools and tests."""
