"""The project 2 and 3 testcases. Each is a function that takes a stage: line clients and a dedicated cluster.

Project 2 has one testcase, in which a server fails and restarts. Project 3 has four, for the failure of followers, a
leader, the managers, and a majority of a group.
"""

import time
from collections.abc import Callable
from itertools import product

import attrs

from madkv.model.node_id import NodeId
from madkv.model.partitions import PartitionMap
from madkv.trial_cluster.cluster import listed
from tools.course.calls import ALPHANUMERIC
from tools.course.cases import delete, get, put, scan, swap
from tools.course.scene import Scene
from tools.harness.cluster import Cluster
from tools.linearizability.history import Result
from tools.linearizability.lines import Call

BLOCKED_SECONDS = 4.0
"""How long a call must stay unanswered to count as blocked."""
ELECTION_SECONDS_MAX = 10.0
KEYS_EACH = 3


class Stage:
    """The clients (`scene`) and their cluster."""

    def __init__(self, scene: Scene, cluster: Cluster, say: Callable[[str], None]) -> None:
        self.scene = scene
        self.cluster = cluster
        self.partition_map = cluster.partition_map()
        self._say = say
        self.expected: dict[bytes, bytes] = {}
        """The latest value of each key."""

    def keys(self, partition: int) -> list[bytes]:
        """Return adjacent keys of a partition. A Scan over them touches no other partition."""
        return keys_of(self.partition_map, partition)

    def scan(self, partition: int) -> tuple[Call, Result]:
        """Return a Scan over a partition's keys and its expected result."""
        keys = self.keys(partition)
        return scan(keys[0], keys[-1]), tuple((key, self.expected[key]) for key in keys if key in self.expected)

    def put(self, name: str, key: bytes, value: bytes) -> None:
        """Put a value through the named client and check the response."""
        self.scene.ask(name, put(key, value), key in self.expected)
        self.expected[key] = value

    def swap(self, name: str, key: bytes, value: bytes) -> None:
        """Swap a value through the named client and check the old value."""
        self.scene.ask(name, swap(key, value), self.expected.get(key))
        self.expected[key] = value

    def get(self, name: str, key: bytes) -> None:
        """Get a key through the named client and expect its latest value."""
        self.scene.ask(name, get(key), self.expected.get(key))

    def fill(self, name: str) -> None:
        """Put pairs into every partition."""
        for partition in range(self.cluster.shape.partitions):
            for number, key in enumerate(self.keys(partition)):
                self.put(name, key, b"first%d" % number)

    def check_all(self, name: str) -> None:
        """Scan every partition through the named client and check the results."""
        for partition in range(self.cluster.shape.partitions):
            self.scene.ask(name, *self.scan(partition))

    def fail(self, *nodes: NodeId) -> None:
        """Kill nodes simultaneously."""
        self.cluster.kill(*nodes)
        self._say(f"  * killed (SIGKILL): {listed(nodes)}")

    def restart(self, *nodes: NodeId, wait: bool = True) -> None:
        """Restart nodes from their on-disk state. With `wait`, block until they have caught up."""
        for node in nodes:
            self.cluster.start(node)
        if wait:
            self.cluster.wait_until_caught_up(*nodes)
        self._say(f"  * restarted{' and caught up' if wait else ''}: {listed(nodes)}")

    def leader(self, group: str) -> NodeId:
        """Wait until a group has a leader, and return it."""
        found: list[NodeId] = []

        def has_leader() -> bool:
            found[:] = filter(None, [self.cluster.leader(group)])
            return bool(found)

        self.cluster.wait_until(has_leader, f"a leader of {group}", ELECTION_SECONDS_MAX)
        self._say(f"  * {found[0]} leads group {group}")
        return found[0]

    def followers(self, group: str) -> list[NodeId]:
        """Return a group's followers."""
        leader = self.leader(group)
        return [node for node in self.cluster.shape.nodes(group) if node != leader]

    def timed(self, what: str, act: Callable[[], None], seconds_max: float) -> None:
        """Call a function and check that it finishes within `seconds_max`."""
        began = time.monotonic()
        act()
        took = time.monotonic() - began
        self.scene.expect(took <= seconds_max, f"{what} took {took:.2f} s, at most {seconds_max:g} s")


def keys_of(partition_map: PartitionMap, partition: int) -> list[bytes]:
    """Return a few adjacent keys of a partition, in order."""
    for start in (*ALPHANUMERIC, *map("".join, product(ALPHANUMERIC, repeat=2))):
        keys = [f"{start}key{number}".encode() for number in range(KEYS_EACH)]
        if [owner for owner, *_ in partition_map.pieces(keys[0], keys[-1])] == [partition]:
            return keys
    raise AssertionError(f"partition {partition} owns no alphanumeric keys")


# --- Project 2 --------------------------------------------------------------------------------------------------------


def a_server_fails(stage: Stage) -> None:
    """A server fails: the others are unaffected, calls for its keys block, and no data is lost after its restart"""
    scene, dead, alive = stage.scene, 1, 0
    victim = NodeId(dead, None)
    key, other = stage.keys(dead)[0], stage.keys(alive)[0]
    scene.tell("A puts pairs into every partition, and swaps one in each.")
    stage.fill("A")
    for partition in range(stage.cluster.shape.partitions):
        stage.swap("A", stage.keys(partition)[1], b"swapped")
    scene.tell("B gets and scans them.")
    stage.get("B", key)
    stage.get("B", other)
    stage.check_all("B")
    scene.tell("A puts one more value into the partition that is going to fail; then its server is killed.")
    stage.put("A", key, b"latest")
    stage.fail(victim)
    scene.tell("The other partitions are fully served: reads, scans and writes.")
    stage.get("B", other)
    scene.ask("B", *stage.scan(alive))
    stage.put("B", other, b"meanwhile")
    stage.get("A", other)
    scene.tell("A Get and a Scan that need the dead partition block while the clients keep retrying.")
    call, pairs = stage.scan(dead)
    scene.ask_blocked({"A": get(key), "B": call}, BLOCKED_SECONDS)
    scene.tell("A client that starts now still finds the other partitions, since the manager knows all servers.")
    scene.enter("C")
    stage.get("C", other)
    scene.tell("The server restarts from its disk. The blocked calls return the latest values.")
    stage.restart(victim, wait=False)
    scene.answer("A", stage.expected[key])
    scene.answer("B", pairs)
    scene.tell("No data is lost, and the partition accepts writes again.")
    stage.check_all("C")
    stage.swap("C", key, b"after")
    stage.get("A", key)


# --- Project 3 --------------------------------------------------------------------------------------------------------


def followers_fail(stage: Stage) -> None:
    """In two partitions, the largest possible minority of replicas fails: clients are not affected"""
    scene = stage.scene
    assert stage.cluster.shape.rf is not None
    spare = stage.cluster.shape.rf // 2
    scene.tell("A puts pairs into every partition.")
    stage.fill("A")
    scene.tell(
        f"In each of the two partitions {spare} of {stage.cluster.shape.rf} replicas fail, all of them followers."
    )
    victims = [node for group in ("s0", "s1") for node in stage.followers(group)[:spare]]
    stage.fail(*victims)
    scene.tell("Both partitions are served as before.")
    for partition in (0, 1):
        for key in stage.keys(partition):
            stage.swap("B", key, b"without")
            stage.get("C", key)
    stage.check_all("A")
    scene.tell("They restart from their disks and catch up.")
    stage.restart(*victims)
    scene.tell("Now other replicas of the first partition fail; the restarted ones have the writes they missed.")
    leader = stage.leader("s0")
    others = [node for node in stage.cluster.shape.nodes("s0") if node not in (leader, *victims)]
    stage.fail(leader, *others[: spare - 1])
    stage.check_all("B")


def a_leader_fails(stage: Stage) -> None:
    """A partition's leader fails: the others elect a new one, and no acknowledged write is lost"""
    scene = stage.scene
    keys = stage.keys(0)
    scene.tell("A puts pairs into every partition.")
    stage.fill("A")
    scene.tell("The leader of partition 0 is killed; A's next call finds the new leader automatically.")
    old = stage.leader("s0")
    stage.swap("A", keys[0], b"before")
    stage.fail(old)
    stage.timed("the first write after that", lambda: stage.swap("A", keys[0], b"after"), ELECTION_SECONDS_MAX)
    new = stage.leader("s0")
    scene.expect(new != old, f"{new} replaced {old} as leader")
    scene.tell("The other clients see that write and all earlier ones.")
    stage.get("B", keys[0])
    stage.check_all("C")
    scene.tell("The other partition is unaffected.")
    stage.swap("B", stage.keys(1)[0], b"untouched")
    scene.tell("The old leader restarts and catches up as a follower.")
    stage.restart(old)
    status = stage.cluster.statuses([old])[old] or {}
    scene.expect(status.get("role") == "follower", f"{old} is a follower")
    scene.tell("The new leader fails too: with the old one back, there is still a majority.")
    stage.fail(new)
    stage.timed("the first write after that", lambda: stage.swap("B", keys[0], b"again"), ELECTION_SECONDS_MAX)
    stage.check_all("C")


def a_manager_fails(stage: Stage) -> None:
    """The manager leader fails, then all managers: clients that have cached the partition map are unaffected"""
    scene = stage.scene
    managers = stage.cluster.shape.nodes("m")
    scene.tell("A puts pairs into every partition.")
    stage.fill("A")
    scene.tell("The leader of the managers fails.")
    old = stage.leader("m")
    stage.fail(old)
    stage.check_all("A")
    scene.tell("Another manager takes over. B starts now and fetches the partition map from the survivors.")
    new = stage.leader("m")
    scene.expect(new != old, f"{new} replaced {old} as leader")
    scene.enter("B")
    stage.check_all("B")
    stage.swap("B", stage.keys(0)[0], b"byB")
    scene.tell("All managers fail. Clients that have the map continue; C starts now and has to wait.")
    stage.fail(*[node for node in managers if node != old])
    stage.swap("A", stage.keys(0)[0], b"unmanaged")
    stage.check_all("B")
    scene.enter("C")
    scene.ask_blocked({"C": get(stage.keys(0)[0])}, BLOCKED_SECONDS)
    scene.tell("A server fails and restarts without any manager: its disk records which keys it owns.")
    follower = stage.followers("s1")[0]
    stage.fail(follower)
    stage.restart(follower)
    scene.tell("The managers restart from their disks, and C's call returns.")
    stage.restart(*managers, wait=False)
    scene.answer("C", stage.expected[stage.keys(0)[0]])
    stage.check_all("C")


def a_majority_fails(stage: Stage) -> None:
    """A majority of a group fails: calls block, no response is incorrect, and no data is lost"""
    scene = stage.scene
    keys = stage.keys(0)
    scene.tell("A puts pairs into every partition.")
    stage.fill("A")
    leader = stage.leader("s0")
    followers = [node for node in stage.cluster.shape.nodes("s0") if node != leader]
    too_many = followers[: len(followers) // 2 + 1]
    scene.tell("Only a minority of partition 0 survives, including its leader.")
    stage.fail(*too_many)
    scene.tell("The leader can neither commit nor confirm its leadership, so a write and a read both block.")
    scene.ask_blocked({"A": swap(keys[0], b"waits"), "B": get(keys[1])}, BLOCKED_SECONDS)
    scene.tell("The other partition is fully served.")
    stage.swap("C", stage.keys(1)[0], b"elsewhere")
    scene.ask("C", *stage.scan(1))
    scene.tell("One replica restarts and restores the majority. Both calls return, each applied exactly once.")
    stage.restart(too_many[0], wait=False)
    scene.answer("A", stage.expected[keys[0]])
    stage.expected[keys[0]] = b"waits"
    scene.answer("B", stage.expected[keys[1]])
    stage.get("C", keys[0])
    scene.tell("All replicas of the partition fail together and restart: every acknowledged write survives.")
    stage.restart(*too_many[1:], wait=True)
    stage.fail(*stage.cluster.shape.nodes("s0"))
    scene.ask_blocked({"B": delete(keys[2])}, 1.0)
    stage.restart(*stage.cluster.shape.nodes("s0"), wait=False)
    scene.answer("B", True)
    del stage.expected[keys[2]]
    stage.check_all("C")


@attrs.frozen
class ClusterTestcase:
    """A testcase, its cluster topology, and its initial number of clients."""

    act: Callable[[Stage], None]
    clients: int
    partitions: int
    rf: int | None
    managers: int = 1

    @property
    def title(self) -> str:
        """A one-line description."""
        assert self.act.__doc__
        return self.act.__doc__


PROJECT_2 = {1: ClusterTestcase(a_server_fails, clients=2, partitions=3, rf=None)}
PROJECT_3 = {
    1: ClusterTestcase(followers_fail, clients=3, partitions=2, rf=5, managers=3),
    2: ClusterTestcase(a_leader_fails, clients=3, partitions=2, rf=3, managers=3),
    3: ClusterTestcase(a_manager_fails, clients=1, partitions=2, rf=3, managers=3),
    4: ClusterTestcase(a_majority_fails, clients=3, partitions=2, rf=3, managers=3),
}
