"""The values that all other packages share, with their parsing and validation. No I/O.

Start with `ranges` and `partitions`, which say which group owns a key. `arguments` says which keys and values are
valid, and `addresses` identifies nodes. `settings` and `topology` describe a cluster, and `rights` what the holder of a
certificate may do.
"""
