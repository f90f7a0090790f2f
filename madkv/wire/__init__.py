"""AMP commands and their encodings, shared by clients and nodes. Connections and TLS are in `madkv.rpc`.

Start with `commands`, the public declaration of every RPC. `boxes` and `codec` are the fast encoding of requests and
responses, `peer` encodes Raft messages, and `two_phase` describes two-phase commit. `writes` has the table of write
kinds, and `features` says which format level introduced each feature.
"""
