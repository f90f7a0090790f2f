"""The runtime that servers and managers share: process lifecycle, options, logging, the reactor and peer transport.

Start with `node` for a node's lifecycle, `process` for signals and exit statuses, and `peers` for the Raft transport.
On a machine, `discovery` finds peers at new addresses, and `clones` stops copies of its directory.
"""
