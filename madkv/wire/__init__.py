"""AMP commands and their encodings, shared by clients and nodes. Connections and TLS are in `madkv.rpc`.

Start with `commands`, which declares every RPC for other Twisted programs. MadKV's own daemons and clients do not use
those classes: they parse and encode AMP themselves, in `boxes` and `codec`. `writes` has the table of write kinds,
`peer` encodes Raft messages, and `two_phase` describes two-phase commit. `registration` has the fields of Register
and Join.
"""
