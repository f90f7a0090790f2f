"""The Raft driver: connects RaftCore to storage, the state machine, the network and the clock.

Start with replica.py, which takes the events, and ready.py, which acts on them.
A write passes through proposals.py, proposer.py, disk_work.py and applier.py.
reads.py serves the reads that ReadIndex has confirmed, and snapshot_transfer.py catches up lagging peers.
integrity/ looks for damage in the store, and damage.py reacts to it.
"""
