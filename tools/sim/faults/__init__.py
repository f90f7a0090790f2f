"""The random faults of the simulations of a group and of a cluster.

`group.py` strikes the replicas of one Raft group, and `nodes.py` extends that to the processes of a group in a cluster.
`cluster.py` schedules a cluster's faults, and adds those that involve clients or several groups.
"""
