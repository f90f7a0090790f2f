"""The managers: a Raft group that owns the partition map and the cluster's membership.

Start with `cluster_state` and `placement` for the replicated state, `service`, `handlers` and `rights_keeper` for
request handling, and `bootstrap` for the first start. `manager` is the node: it answers with `starting` until it has a
store, and then builds `serving`.
"""
