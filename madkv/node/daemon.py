"""Wiring for a single node that runs as its own twistd daemon."""

from madkv.addresses import show_address
from madkv.monitor.option import http_port
from madkv.node.logs import observer_of
from madkv.node.node import Node
from madkv.node.options import NodeOptions
from madkv.node.process import Process
from madkv.rpc.mux import Mux


def daemon(node: Node, options: NodeOptions) -> Process:
    """Return the process for a single node under twistd."""
    setup = node.setup
    if setup.port == setup.p2p_port:
        group = setup.group.encode()
        node.client_factory = Mux(node.reactor, {group: node.client_factory}, {group: node.peer_service})
    given = *(options.get("managers") or ()), *setup.peers.values()
    node.arguments = ",".join(map(show_address, given))
    process = Process(options.program, [node], options["tls"], observer_of(options, node.setup.node))
    if options["http"] is not None:
        http_port(node, options["http"]).setServiceParent(process)
    return process
