"""The data service of a partition: client reads, writes, watches and backups on top of a replica.

Start with `service` (reads) and `writing` (writes), which share `context`. `tap` starts either `clustered` or
`in_memory`. `txn` has the leader's side of transactions, including their recovery. `expirer` proposes the entries
that expire keys.
"""
