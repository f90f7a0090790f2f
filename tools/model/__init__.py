"""A model checker for two-phase commit."""
