"""The RPC transport on Twisted: framing, TLS, admission control and backpressure. Encodings live in `madkv.wire`.

Start with `protocol`, the base of every connection, then `server` and `client`. `needs` and `authoriser` decide who may
send which command. `client_port` leads to the service of a node, which is `starting` until the node has a store.
"""
