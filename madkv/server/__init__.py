"""The data service of a partition: client reads, writes, watches and backups on top of a replica.

Start with `service`, a client's connection. It passes requests to `commands`, and those to `reading` and `writing`,
which leave every access check to `authoriser`. All connections share `context`.

Access checks fail closed, so that forgetting one refuses a request instead of allowing it. A command cannot be served
until `madkv.rpc.needs` says what it needs, and a read needs the right to its key unless its handler supplies another
check. A node with TLS closes a connection without a certificate. Without TLS, the authoriser allows everything.

The node is either `clustered` or `in_memory`. A cluster server answers with `madkv.rpc.starting` until it has a store,
and then builds `serving`. `txn` has the leader's side of transactions, including their recovery. `expirer` proposes the
entries that expire keys. `job_throttle` slows down the writers that outrun a `split` or a learner (`catch_up`).
"""
