"""The directories of nodes and machines, and the small files that describe them.

`directory` has a node's identity and lock, and `machine_record` describes a directory of `madkv start`.
`rebuild_record` makes the exchange of a damaged store crash-safe, and `mount_points` handles a container's volumes.
"""
