"""Finds the nodes of a cluster by its managers, asks all of them, and judges the answers. It blocks."""

import time
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest

import attrs

from madkv.addresses import WILDCARDS, is_loopback, parse_address, parse_addresses, show_address
from madkv.client.blocking import connector
from madkv.errors import InvalidArgument, NotSeen
from madkv.node_id import Node, parse_node
from madkv.partitions import PartitionMap
from madkv.settings import about
from madkv.status import health
from madkv.status.health import Seen, by_who_answered, name_in
from madkv.status.query import Status, ask_map, ask_statuses
from madkv.tls import TLSFiles

Said = dict[str, Status | str]
"""The status at each address, or its fault, as `ask_statuses` returns them."""


@attrs.frozen
class Look:
    """The state of a cluster at one moment."""

    at: float
    """On the monotonic clock, in seconds."""
    statuses: dict[Node, Status | None]
    """Managers come first."""
    partition_map: PartitionMap | None
    ailments: list[str]
    warnings: list[str] = attrs.Factory(list)
    pages: dict[Node, str] = attrs.Factory(dict)
    """The URLs of the nodes' status pages, as far as they can be reached from other machines or all run on this one."""
    cluster: str = ""
    """The id of the cluster, as far as it is known."""

    @property
    def remarks(self) -> list[str]:
        """Return what is wrong, and warnings, as lines for operators."""
        return [*(f"unwell: {each}" for each in self.ailments), *(f"warning: {each}" for each in self.warnings)]


class Looker:
    """Looks at a cluster, and remembers the addresses of its nodes. For one thread at a time.

    The first look asks the managers, and then the servers. Later ones ask all nodes at the same time.
    """

    def __init__(self, files: TLSFiles | None = None) -> None:
        """Begin without any address. `files` are those of TLS, as `ask` takes them."""
        self._files = files
        self._managers: tuple[str, ...] = ()
        self._registered: dict[Node, str] = {}
        """The addresses of the registered nodes. That of a manager is empty unless it has moved."""
        self._addresses: dict[tuple[int, int], str] = {}
        """The addresses that the last look has asked, by the places of the nodes."""
        self._map: PartitionMap | None = None

    def look_from(self, node: str, own: Status, managers: Sequence[str], servers: Sequence[str]) -> Look:
        """Look at the cluster of `node`, whose own status is `own`.

        `managers` are the addresses of the managers. If the node does not know them, `servers` are those of servers
        that do. Without either, the node is not part of a cluster.
        """
        me = parse_node(node)
        if managers or servers:
            self._managers = tuple(managers) or self._managers or self._managers_by(servers)
            said = self._ask((*self._managers, *self._registered.values()))
            seen = self._seen(self._managers, said, str(own.get("cluster", "")))
            if self._registered:
                for each in seen:
                    if each.place == me.place and seen[each] is None:  # it may be unable to reach itself
                        seen.add(each, own)
                return self._judged(seen)
        why = ["this node does not know the addresses of the others yet"] if managers or servers else []
        return Look(time.monotonic(), {me: own}, None, why, health.warnings({me: own}))

    def look(self, managers: Sequence[str], *, at_all: bool = True) -> Look:
        """Look at the cluster of these managers.

        Raises NotSeen if none of them answers. Raises InvalidArgument if they belong to several clusters or, with
        `at_all`, if they are not all the managers of the cluster, each named once.
        """
        said = self._ask(managers)
        found = _managers_in(said, "")
        places = {cluster: address for address, (_, status) in found.items() if (cluster := status.get("cluster"))}
        if len(places) > 1:  # it is not clear which one is meant
            named = ", ".join(f"{address} of {cluster}" for cluster, address in places.items())
            raise InvalidArgument(f"managers: name those of one cluster, and not of several: {named}")
        if not found:
            for address, answer in said.items():
                if isinstance(answer, dict):
                    raise InvalidArgument(f"managers: {address} is {answer.get('node')}, not a manager")
            why = next(filter(None, said.values()), "")
            raise NotSeen(f"no manager answers at {','.join(said)}{why and f': {why}'}")
        addresses = [address for node, address in _registered(found).items() if node.partition is None]
        count = len(addresses)
        given = len({node for node, _ in found.values()}) + len(said) - len(found)
        # Managers that have moved or joined are known by their addresses.
        if at_all and count and not addresses.count("") <= given <= count:
            raise InvalidArgument(f"managers: name all {count} of this cluster, each once, not {given}")
        cluster = "".join(places)
        return attrs.evolve(self._judged(self._seen(managers, said, cluster)), cluster=cluster)

    def look_at(self, addresses: Mapping[Node, str]) -> Look:
        """Look at a cluster whose nodes have these addresses."""
        return self._judged(self._seen_at(list(addresses.items()), {}, ""))

    def _ask(self, addresses: Iterable[str]) -> Said:
        asked = list(dict.fromkeys(filter(None, addresses)))
        return dict(zip(asked, ask_statuses(asked, self._files), strict=True))

    def _managers_by(self, servers: Sequence[str]) -> tuple[str, ...]:
        """Return the addresses of the managers, by the first of these servers that answers; empty if none does."""
        for status in self._ask(servers).values():
            if isinstance(status, dict) and isinstance(managers := status.get("managers"), list):
                return tuple(map(str, managers))
        return ()

    def _seen(self, managers: Sequence[str], said: Said, cluster: str) -> Seen:
        """Return the statuses of all nodes of this cluster. Ask those whose answers are not in `said` yet."""
        found = _managers_in(said, cluster)
        self._registered = _registered(found) or self._registered
        # Lists count managers from 0 on. Those that do not answer get the numbers that are left.
        known = [node for node in self._registered if node.partition is None]
        taken = {node.place for node, _ in found.values()}
        free = [node for node in known or [Node(None, at) for at in range(len(managers))] if node.place not in taken]
        silent = [address for address in managers if address not in found]
        # Without an address, a node cannot be asked.
        places = [(node, address or "") for node, address in zip_longest(free, silent[: len(free)])]
        places += [(node, address) for node, address in self._registered.items() if address]
        places += [(node, address) for address, (node, _) in found.items()]
        return self._seen_at(places, said, cluster)

    def _seen_at(self, places: Sequence[tuple[Node, str]], said: Said, cluster: str) -> Seen:
        self._addresses = {node.place: address for node, address in places}
        said |= self._ask(address for _, address in places if address not in said)
        return by_who_answered([(node, said.get(address, "")) for node, address in places], cluster)

    def _judged(self, seen: Seen) -> Look:
        for node, status in seen.items():
            # A manager may have a newer map.
            if status and node.partition is None and (self._map is None or status.get("epoch", 0) > self._map.epoch):
                self._map = ask_map(self._addresses[node.place], self._files) or self._map
        pages = {node: page_at(status, self._addresses[node.place]) for node, status in seen.items() if status}
        ailments, warnings = health.ailments(seen, self._map), health.warnings(seen)
        return Look(time.monotonic(), seen, self._map, ailments, warnings, pages)


def look_by_managers(text: str, files: TLSFiles | None = None, *, at_all: bool = True) -> Look:
    """Look at a cluster, by the addresses of its managers, separated by commas.

    Raises InvalidArgument for a text that is not such a list, and as `Looker.look` does.
    """
    if not text.strip():
        raise InvalidArgument("managers: at least one address is needed")
    with about("managers"):
        managers = list(map(show_address, parse_addresses(text)))
    connector(files)  # This refuses unusable TLS files, with which no node would seem to answer.
    return Looker(files).look(managers, at_all=at_all)


def _managers_in(said: Said, cluster: str) -> dict[str, tuple[Node, Status]]:
    """Return the name and the status of each manager of this cluster among these answers, by its address."""
    statuses = {address: answer for address, answer in said.items() if isinstance(answer, dict)}
    named = {address: name_in(status, cluster) for address, status in statuses.items()}
    return {address: (node, statuses[address]) for address, node in named.items() if node and node.partition is None}


def _registered(managers: Mapping[str, tuple[Node, Status]]) -> dict[Node, str]:
    """Return the address of each registered node, by the manager that has applied most entries."""
    having = [status for _, status in managers.values() if "nodes" in status]
    slots = max(having, key=lambda status: int(status["applied"]))["nodes"] if having else {}
    found = {parse_node(name): str(slot["address"]) for name, slot in slots.items()}
    return {node: address and f"{node.group}@{address}" for node, address in found.items()}


def page_at(status: Status, address: str) -> str:
    """Return the URL of the status page of a node whose cluster knows it by `address`; empty if it has none to link to.

    A page on all interfaces is reached at that address, too. One on loopback is reached only from its own machine, so
    there is a link only if the whole cluster runs there.
    """
    try:
        (host, port), (known, _) = parse_address(str(status.get("http"))), parse_address(address.rpartition("@")[2])
    except InvalidArgument:
        return ""
    if host in WILDCARDS:
        host = known
    return "" if is_loopback(host) and not is_loopback(known) else f"http://{show_address((host, port))}/"
