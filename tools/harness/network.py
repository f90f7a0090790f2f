"""Runs each node in its own network namespace, so that it can be isolated while running. Requires Linux and root.

`enter` re-executes the tool in a new network namespace with a bridge, to which each node's namespace is attached by a
veth pair. Everything disappears when the tool exits. A disconnected node's packets are dropped silently in both
directions, as when a switch loses power.
"""

import shutil
import subprocess
from collections.abc import Callable, Iterable, Sequence
from itertools import cycle

import attrs

from madkv.model.addresses import parse_address
from madkv.model.node_id import NodeId
from madkv.model.topology import Topology
from tools.common import namespace
from tools.harness.service import ServiceError

MARK = "MADKV_NETWORK"
BRIDGE = "madkv"
HUB = "10.77.0.1"
NAMESPACES = "/run/netns"


def is_possible() -> bool:
    """Return whether `unshare` and `ip` are installed, and this user may create namespaces."""
    if not (shutil.which("unshare") and shutil.which("ip")):
        return False
    probe = "ip link add madkv0 type veth peer name madkv1 && ip link add madkv2 type bridge"
    done = subprocess.run(["unshare", "--net", "--mount", "sh", "-c", probe], capture_output=True, check=False)
    return done.returncode == 0


def is_entered() -> bool:
    """Return whether this program runs in its own network namespace."""
    return namespace.is_entered(MARK)


def enter() -> None:
    """Re-execute this program in a new network namespace, or return immediately if it is already in one."""
    prepare = f"mkdir -p {NAMESPACES} && mount -t tmpfs none {NAMESPACES} && ip link set lo up"
    namespace.enter(MARK, ["--net", "--mount"], prepare)


class Network:
    """A bridge with a veth pair to each node, in the namespace that `enter` created."""

    def __init__(self, nodes: Iterable[NodeId], *, is_ipv6: bool = False) -> None:
        """With `is_ipv6`, only the nodes' loopback interfaces have an IPv4 address."""
        assert is_entered(), "enter() first"
        prefix, self._hub = ("fd77::", "fd77::1") if is_ipv6 else ("10.77.0.", HUB)
        self._is_ipv6 = is_ipv6
        self._numbers = {node: number for number, node in enumerate(nodes)}
        self._pool = cycle(f"{prefix}{number}" for number in range(10, 255))
        self._hosts = {node: next(self._pool) for node in self._numbers}
        _ip("link", "add", BRIDGE, "type", "bridge")
        _ip("addr", "add", *self._on(BRIDGE, self._hub))
        _ip("link", "set", BRIDGE, "up")
        for node, number in self._numbers.items():
            _ip("netns", "add", str(node))
            _ip("link", "add", f"n{number}", "type", "veth", "peer", "name", "eth0", "netns", str(node))
            _ip("link", "set", f"n{number}", "master", BRIDGE, "up")
            _ip("-n", str(node), "addr", "add", *self._on("eth0", self.host(node)))
            _ip("-n", str(node), "link", "set", "eth0", "up")
            _ip("-n", str(node), "link", "set", "lo", "up")

    def _on(self, device: str, host: str) -> list[str]:
        """Return the words for `ip addr`. Duplicate address detection would delay the use of an IPv6 address."""
        return [f"{host}/64", "dev", device, "nodad"] if self._is_ipv6 else [f"{host}/24", "dev", device]

    def host(self, node: NodeId) -> str:
        """Return the address of a node."""
        return self._hosts[node]

    def change_address(self, node: NodeId) -> None:
        """Move a node to the next free address."""
        _ip("-n", str(node), "addr", "del", *self._on("eth0", self.host(node)))
        self._hosts[node] = next(host for host in self._pool if host not in self._hosts.values())
        _ip("-n", str(node), "addr", "add", *self._on("eth0", self.host(node)))

    def command(self, node: NodeId) -> list[str]:
        """Return a command prefix that runs a command in the namespace of a node."""
        return ["ip", "netns", "exec", str(node)]

    def isolate(self, node: NodeId) -> None:
        """Isolate a node from all other nodes and clients."""
        _ip("link", "set", f"n{self._numbers[node]}", "nomaster")

    def reconnect(self, node: NodeId) -> None:
        """Undo `isolate`."""
        _ip("link", "set", f"n{self._numbers[node]}", "master", BRIDGE)

    def drop_outbound(self, node: NodeId) -> None:
        """Drop all packets that a node sends. It still receives packets."""
        for other in self._others(node):
            _ip("-n", str(node), "route", "add", "blackhole", other)

    def restore_outbound(self, node: NodeId) -> None:
        """Undo `drop_outbound`."""
        for other in self._others(node):
            _ip("-n", str(node), "route", "del", "blackhole", other)

    def _others(self, node: NodeId) -> list[str]:
        return [self._hub, *(self.host(other) for other in self._numbers if other != node)]


def on_hosts(shape: Topology, host: Callable[[NodeId], str]) -> Topology:
    """Return the same cluster with each node on the host that `host` returns."""

    def moved(nodes: Sequence[NodeId], old: Sequence[str]) -> tuple[str, ...]:
        return tuple(f"{host(node)}:{parse_address(each)[1]}" for node, each in zip(nodes, old, strict=False))

    managers = shape.nodes("m")
    servers = [node for node in shape.nodes() if node.partition is not None]
    return attrs.evolve(
        shape,
        managers=moved(managers, shape.managers),
        manager_p2ps=moved(managers, shape.manager_p2ps),
        servers=moved(servers, shape.servers),
        server_p2ps=moved(servers, shape.server_p2ps),
    )


def _ip(*words: str) -> None:
    done = subprocess.run(["ip", *words], capture_output=True, text=True, check=False)
    if done.returncode:
        raise ServiceError(f"ip {' '.join(words)}: {done.stderr.strip()}")
