"""Mutations of peer discovery after address changes, and of clone detection."""

from tools.mutations.mutation import ByTitle

MUTATIONS: ByTitle = {
    "host names that are replaced by IP addresses": [
        (
            "an IP address erases a host name",
            "node/transport/address_cache.py",
            [("self._names[name] = self[name]", "pass")],
        ),
        (
            "the source address is cached instead of the advertised one",
            "node/transport/peer_link.py",
            [("advertised_in(response, address[0]) or address", "address")],
        ),
    ],
    "machines that do not recover from an address change": [
        (
            "a machine cannot take a published address",
            "manager/address_handlers.py",
            [("swap = {one: other, other: one}", "swap = {one: other}")],
        ),
        ("the seeds are not probed", "node/transport/discovery.py", [("*setup.seeds, ", "")]),
    ],
    "a clone that displaces its original": [
        (
            "a clone is not remembered across restarts",
            "node/node.py",
            [("if why := self.clone_guard.refusal():", 'if why := "":')],
        ),
        (
            "the previous address is not checked",
            "node/transport/discovery.py",
            [("if previous is None or not links.replicas:", "if True:")],
        ),
        (
            "peers accept a second process of a member",
            "node/transport/peer_port.py",
            [("        if rival:", "        if False:")],
        ),
        (
            "a half-open connection counts as a rival",
            "node/transport/peer_link.py",
            [("if protocol.outlived == newcomer:", "if True:")],
        ),
        (
            "an old copy may take over at a new address",
            "node/node.py",
            [("is_suspect=self.setup.moved_from is not None", "is_suspect=False")],
        ),
    ],
}
