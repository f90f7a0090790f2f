"""The transport between the replicas of a group.

Start with `peers`. `peer_link` dials one peer, and `peer_port` accepts the others. `address_cache` remembers where they
were, `discovery` finds a machine at a new address, and `clones` stops copies of a directory.
"""
