"""The components of a node that the HTTP port may inspect."""

from typing import Any, Protocol

import attrs

from madkv.replica.replica import Replica
from madkv.rpc.server import RPCServerFactory


@attrs.frozen
class NodeInternals:
    """The components that a node has started so far."""

    service: RPCServerFactory
    replica: Replica | None = None
    """None until the node has registered and knows its group."""
    storage: Any = None
    """The replica's DurableStorage; None for an in-memory replica."""
    links: Any = None
    """The replica's PeerLinks; None in a single-replica group."""
    managers: tuple[str, ...] = ()
    """The managers' addresses, if known. Empty on a standalone server."""
    servers: tuple[str, ...] = ()
    """The servers' addresses. Only managers know them."""


class ChildNodes(Protocol):
    """The servers that run in child processes: see `madkv.machine.children.Children`."""

    @property
    def names(self) -> list[str]: ...
    def not_ready(self) -> list[str]: ...
    def unhealthy(self) -> list[str]: ...
    async def metrics(self) -> dict[str, list[Any]]: ...


class MachineReadiness(Protocol):
    """What a machine needs to be ready, apart from its nodes: see `madkv.machine.readiness.Readiness`."""

    async def refresh(self) -> None: ...
    def not_ready(self) -> list[str]: ...
