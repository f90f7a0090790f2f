"""The parts of a daemon that its monitoring port reads."""

from typing import Any

import attrs

from madkv.replica.replica import Replica
from madkv.rpc.server import RPCServerFactory


@attrs.frozen
class NodeInternals:
    """The parts of a node that exist by now."""

    service: RPCServerFactory
    replica: Replica | None = None
    """None until the node has registered and knows its group."""
    storage: Any = None
    """The replica's DurableStorage; None in memory."""
    links: Any = None
    """The replica's PeerLinks; None in a group of one."""
    managers: tuple[str, ...] = ()
    """The addresses of the managers, as far as they are known. Empty in a server without managers."""
    servers: tuple[str, ...] = ()
    """The addresses of the servers. Only managers know them."""
