"""The data service of a partition: client reads, writes, watches and backups on top of a replica.

Start with `service`, a client's connection. It passes requests to `reading` and `writing`, which leave every access
check to `authoriser`. All connections share `context`.

`tap` starts either `clustered` or `in_memory`. A cluster server answers with `starting` until it has a store, and then
builds `serving`. `txn` has the leader's side of transactions, including their recovery. `expirer` proposes the entries
that expire keys.
"""
