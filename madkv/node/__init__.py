"""The runtime that servers and managers share: process lifecycle, options, logging, the reactor and peer transport.

Start with `node` for a node's lifecycle, `serving` for a node that has a store, `process` for signals and exit
statuses, and `peers` for the Raft transport. `membership` has the leader's side of membership changes.
On a machine, `discovery` finds peers at new addresses, and `clones` stops copies of its directory.
"""
