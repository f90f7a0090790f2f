"""Wiring for a single node that runs as its own twistd daemon."""

from collections.abc import Callable
from typing import Any

from madkv.monitor.option import http_port
from madkv.node.logs import observer_of
from madkv.node.node import Node
from madkv.node.options import NodeOptions, Setup
from madkv.node.process import Process
from madkv.node.reactor import installed_reactor


def daemon(options: NodeOptions, setup: Setup, create: Callable[[Process], Node[Any]]) -> Process:
    """Return the process for a single node under twistd. `create` returns the node that `setup` describes."""
    process = Process(options.program, installed_reactor(), observer_of(options, setup.node))
    node = create(process)
    process.host([node], options["tls"])
    if options["http"] is not None:
        http_port(node, options["http"]).setServiceParent(process)
    return process
