"""Implementations of the small `just` recipes, one module each."""
