"""Mutations of how nodes share a process and a port, and discover each other."""

from tools.mutations.mutation import ByTitle

JOINED = """        self.learn(assignment.addresses, assignment.left)
        (self._starting if self.serving is None else self.serving.service).set_managers(self.known_addresses()[0])
        if self.directory.is_new and assignment.first is not None:
            self._join(assignment.cluster, assignment.first)
            self._lacks_vote = Member(self.setup.number, self.directory.identity.disk) not in assignment.first.voters
"""

MUTATIONS: ByTitle = {
    "one replica of a process that fails while the others run on": [
        (
            "a replica that fails only closes its port",
            "node/replica_host.py",
            [
                (
                    "failed = node.setup, node.replica_failed",
                    "failed = node.setup, lambda why: node.client_port.stopFactory()",
                )
            ],
        ),
    ],
    "two nodes that use one directory": [
        (
            "two nodes in one directory",
            "machine/machine.py",
            [('/ f"{group_name(partition)}.{number}"', '/ f"s0.{number}"')],
        ),
    ],
    "a message that does not reach the node for which it is": [
        ("the first node gets all connections", "rpc/mux.py", [('first.get(b"to", b"")', 'b""')])
    ],
    "the bytes after the first message lost": [
        (
            "a first message handed on without what follows it",
            "rpc/mux.py",
            [
                (
                    "            parse_boxes(self._data, boxes)",
                    "            self._data = self._data[: parse_boxes(self._data, boxes) or None]",
                )
            ],
        ),
    ],
    "clients that keep peers out": [
        (
            "no connection beyond the limit of clients",
            "rpc/mux.py",
            [("            if len(overflow) > UNIDENTIFIED_MAX:", "            if overflow:")],
        ),
    ],
    "an address that is trusted without asking who answers": [
        (
            "an address noted before its node has answered",
            "node/transport/peer_link.py",
            [
                ("links.address_cache.record({self._name: advertised_in(response, address[0]) or address})", "pass"),
                (
                    "        links = self._links\n",
                    "        links = self._links\n        links.address_cache.record({self._name: address})\n",
                ),
            ],
        ),
    ],
    "a vote before the address is stored": [
        (
            "a store begun before the addresses of its peers are on disk",
            "server/clustered.py",
            [(JOINED, "".join(JOINED.splitlines(keepends=True)[2:] + JOINED.splitlines(keepends=True)[:2]))],
        ),
    ],
}
