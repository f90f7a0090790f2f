"""The values that all other packages share, with their parsing and validation. No I/O.

`addresses` and `node_id` identify nodes. `ranges` and `partitions` say which group owns a key, and `arguments` which
keys and values are valid. `settings` and `topology` describe a cluster. `roles` says who holds a certificate, and
`rights` what that holder may do. `advice` has the remedies that several messages share.
"""
