"""Crash tests of the LMDB store.

`workload` defines the steps and the expected state. `crash` (power loss), `kill` (SIGKILL) and `flips` (bit rot) check
a store against it. `front_flips` damages a front log.
"""
