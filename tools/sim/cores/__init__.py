"""Runs Raft's cores alone, without `Replica`, a clock or clients.

That is far cheaper than a whole simulation, and lets any event overtake any other. `schedule.py` draws the events from
a seed, and `recovery.py` then checks liveness. The tests in `tests/raft` script them instead.
"""
