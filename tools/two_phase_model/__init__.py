"""A model checker for two-phase commit. Start with `model`, which describes the protocol and its invariants."""
