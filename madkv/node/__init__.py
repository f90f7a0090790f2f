"""What servers and managers share: a node's lifecycle, its process, and the connections to its peers.

Start with `node` for a node's lifecycle, `serving` for a node that has a store, `process` for signals and exit
statuses, and `transport` for the connections to peers. `membership` has the leader's side of membership changes.

A node with an empty directory must wait for its group's first configuration before it can create a store. Until then,
`madkv.rpc.starting` answers Hello and Status, and refuses everything else with an error that clients retry. With a
store, the node builds one `Serving` object, which holds the replica and all that depends on it. Open connections then
switch to the real service.

Each part gets what it needs in its constructor, so none has a default that could fail open. Where a lower layer calls a
higher one, the constructor requires a protocol: `PeerEvents` for the peer links, and `GroupAdmin` for an operator's
commands. Avoid placeholder hooks, and do not assign a part's attributes from outside.
"""
