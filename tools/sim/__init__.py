"""Deterministic simulation testing: production code on a simulated clock, network and disk, driven by one seed.

Start with `world.py`, then `group_simulation.py` (one Raft group) and `cluster_simulation.py` (a whole cluster).
`faults/` injects their faults, `rules/` checks them, and `trace/` explains a run. `cores/` runs Raft's cores alone, and
`machines/` simulates the machines of `madkv start`.
"""
