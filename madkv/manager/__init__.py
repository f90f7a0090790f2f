"""The managers: a Raft group that owns the partition map and the cluster's membership.

Start with `cluster_state` and `placement` for the replicated state. Then read `service`, a connection, whose
authoriser makes the access checks, and `registrar`, which answers the servers. `manager` is the node, which builds
`serving` once it has a store, and `bootstrap` is its first start. docs/internals/managers.md describes the protocols.

The managers also hold the rights table (`rights_keeper`), which each partition copies into its own log. A revoked
program gets no partition map. If it has none yet and the managers have no leader, it waits instead of failing at once.
"""
