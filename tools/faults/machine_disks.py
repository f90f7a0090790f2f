"""Full, read-only and failing disks, first of a partition's replicas, and then of managers."""

import re
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Protocol

import attrs

from madkv.client.blocking import BlockingClient
from madkv.errors import TimedOut
from madkv.local.cluster import ClusterError, listed
from madkv.status.query import ask_map
from madkv.topology import NodeId
from tools.common.checkout import ROOT
from tools.faults.disk import SmallDisk
from tools.faults.mischief import Mischief
from tools.harness.rigged import RiggedCluster

GROUP, MANAGERS = "s0", "m"
"""Whose disks fail."""
FAILED = 1
"""The exit status of a node whose disk failed."""
CHECK_SECONDS_MAX = 60.0
PRESS_SECONDS = 0.5
"""How long a write waits for its acknowledgement, which may never come."""


@attrs.frozen
class Stage:
    """What a case works with."""

    cluster: RiggedCluster
    disks: dict[NodeId, SmallDisk]
    mischief: Mischief
    seconds: float
    """How long leaders are stopped."""


@attrs.frozen
class DiskFault:
    """A fault of a node's disk."""

    what: str
    strike: Callable[[NodeId], None]
    mend: Callable[[NodeId], None]
    said: str
    """A pattern of the node's last line."""
    said_at_start: str
    """The same if the node is started while the disk still has the fault."""


def full(stage: Stage) -> None:
    """A disk that is full, until there is room again."""
    said = r": a commit failed: .* \(its disk (is full|has [\d,]+ bytes free)\)$"
    disks = stage.disks
    befall(stage, DiskFault("disk full", lambda node: disks[node].fill(), lambda node: disks[node].empty(), said, said))


def readonly(stage: Stage) -> None:
    """A disk that the system makes read-only because of a fault, until it is repaired."""
    # The sync under way when the system finds the fault fails with the fault itself.
    said = r": a commit failed: .*(Read-only file system|Input/output error)"
    said_at_start = r"lock\.mdb cannot be created: Read-only file system"
    disks = stage.disks
    fault = DiskFault(
        "disk read-only",
        lambda node: disks[node].break_down(),
        lambda node: disks[node].repair(),
        said,
        said_at_start,
    )
    befall(stage, fault)


def sync(stage: Stage) -> None:
    """Syncs that fail for some time."""
    said = r": a commit failed: .*Input/output error"
    befall(stage, DiskFault("syncs fail", stage.cluster.fail_syncs, stage.cluster.let_sync, said, said))


# --- What makes nodes write -------------------------------------------------------------------------------------------


class Use(Protocol):
    """Something that makes a group write and acknowledge it."""

    group: str
    one: str
    """The word for a member."""

    def begin(self) -> None:
        """Prepare for `press`."""

    def press(self) -> None:
        """Request once something that members must write."""

    def goes_on(self) -> None:
        """Check that the group serves and has what it acknowledged before. Raises ClusterError."""


class Calls:
    """The clients' calls to a partition, whose answers are checked elsewhere."""

    group, one = GROUP, "one"

    def __init__(self, stage: Stage) -> None:
        self._mischief = stage.mischief
        found = ask_map(stage.cluster.address)
        if found is None:
            raise ClusterError("no manager has a partition map")
        # Below all keys of the clients, which begin with letters and digits.
        self._key = next(bytes([each]) for each in range(b"0"[0]) if f"s{found.partition_of(bytes([each]))}" == GROUP)
        self._store = BlockingClient(managers=stage.cluster.address, notice=lambda line: None, timeout=PRESS_SECONDS)

    def begin(self) -> None:
        """Do nothing."""

    def press(self) -> None:
        """Write to the partition. The clients' random keys may all belong to others."""
        try:
            self._store.put(self._key, b"")
        except TimedOut:
            pass  # the members that are left cannot acknowledge it, but they write it

    def goes_on(self) -> None:
        """Wait for answers."""
        self._mischief.let_them_call()


class Replacements:
    """A server loses its disk and comes back on an empty one, again and again: each time managers must write that the
    old disk is given up, and that another has come.
    """

    group, one = MANAGERS, "a manager"

    def __init__(self, stage: Stage) -> None:
        self._cluster, self._mischief = stage.cluster, stage.mischief
        partition = stage.cluster.shape.groups[-1]
        leader = stage.mischief.leader(partition)
        self._server = next(node for node in stage.cluster.shape.nodes(partition) if node != leader)
        self._disk = self._slot()["disk"]
        """Its disk, as managers have acknowledged."""
        self._is_lost = self._is_given_up = False
        """Whether that disk is lost, and the server down; whether managers have acknowledged that."""

    def begin(self) -> None:
        """Take the server's disk away."""
        if not self._is_lost:
            self._see_that_managers_know()
            self._cluster.kill(self._server)
            self._cluster.wipe(self._server)
            self._is_lost = True

    def press(self) -> None:
        """Ask to give up the disk. Each time, managers write an entry, even if the disk is given up already."""
        self._is_given_up |= self._ask()

    def goes_on(self) -> None:
        """Start the server on an empty disk, and check that it can register and that clients can start and go on."""
        self.begin()
        self._see_that_managers_know()
        self._mischief.wait_until(self._ask, f"the replacement of {self._server}'s disk")
        self._cluster.start(self._server)

        lost = self._disk

        def is_registered() -> bool:
            self._disk, status = self._slot()["disk"], self._cluster.statuses([self._server])[self._server]
            return self._disk != lost and status is not None and status.get("disk") == self._disk

        self._mischief.wait_until(is_registered, f"the registration of {self._server}'s new disk")
        self._is_lost = self._is_given_up = False
        self._mischief.tell(f"{self._server} has registered on a new disk")
        self._mischief.wait_until(lambda: ask_map(self._cluster.address) is not None, "what clients begin with")
        self._mischief.let_them_call()

    def see_the_end(self) -> None:
        """Wait until the server has its vote again, and all managers know of that."""
        cluster, server = self._cluster, self._server
        self._mischief.wait_until(cluster.catching_up([server]), f"the catching up of {server}")

        def agree() -> bool:
            known = [
                (status or {}).get("nodes", {}) for status in cluster.statuses(cluster.shape.nodes(MANAGERS)).values()
            ]
            slot = known[0].get(str(server), {})
            return slot.get("state") == "registered" and all(each == known[0] for each in known)

        self._mischief.wait_until(agree, f"managers that know the same, and {server} as registered")
        self._see_that_managers_know()

    def _ask(self) -> bool:
        """Ask each manager, once, to give the disk up; whether one says that it is."""
        return self._cluster.replace_disk(self._server) is None

    def _see_that_managers_know(self) -> None:
        """Wait until the one that leads knows what was acknowledged: just elected, it may have to apply it yet."""

        def knows() -> bool:
            slot = self._slot()
            return slot["disk"] == self._disk and (slot["state"] == "vacant" or not self._is_given_up)

        acknowledged = f"{self._server} is on disk {self._disk}{', which is given up' if self._is_given_up else ''}"
        self._mischief.wait_until(knows, f"what managers have acknowledged, that {acknowledged}")

    def _slot(self) -> dict[str, str]:
        """Return what the managers' leader knows about the server."""
        found: list[dict[str, str]] = []

        def look() -> bool:
            leader = self._mischief.leader(MANAGERS)
            status = self._cluster.statuses([leader])[leader] or {}
            found.extend(filter(None, [status.get("nodes", {}).get(str(self._server))]))
            return bool(found)

        self._mischief.wait_until(look, "a word of the manager that leads")
        return found[0]


# --- Faults -----------------------------------------------------------------------------------------------------------


def befall(stage: Stage, fault: DiskFault) -> None:
    """Do it to replicas of a partition, and then to managers."""
    befall_group(stage, fault, Calls(stage))
    replacements = Replacements(stage)
    befall_group(stage, fault, replacements)
    replacements.see_the_end()


def befall_group(stage: Stage, fault: DiskFault, use: Use) -> None:
    """Do it to a follower, then to the leader, then to a follower without which there is no majority."""
    mischief, cluster, group = stage.mischief, stage.cluster, use.group
    nodes = cluster.shape.nodes(group)

    def strike_one(node: NodeId) -> None:
        _ends(stage, fault, use, node, lambda: fault.strike(node), fault.said)

    def mend_one(node: NodeId) -> None:
        use.goes_on()  # without this one
        _ends(stage, fault, use, node, lambda: cluster.start(node), fault.said_at_start)
        fault.mend(node)
        cluster.start(node)

    for role in ("follows", "leads"):
        leader = mischief.leader(group)
        node = leader if role == "leads" else next(each for each in nodes if each != leader)
        mischief.fault(
            f"{fault.what}, {use.one} that {role}",
            [node],
            lambda node=node: strike_one(node),  # type: ignore[misc]
            lambda node=node: mend_one(node),  # type: ignore[misc]
        )

    leader = mischief.leader(group)
    needed, *others = [node for node in nodes if node != leader]
    rest, left = others[: len(nodes) // 2], [leader, *others[len(nodes) // 2 :]]

    def strike_the_needed() -> None:
        use.goes_on()  # whatever is acknowledged now is on the disks that are left
        strike_one(needed)

    def mend_without_the_leader() -> None:
        cluster.kill(*left)
        fault.mend(needed)
        for node in (needed, *rest):
            cluster.start(node)
        mischief.tell(
            f"{mischief.leader(group)} leads, without {listed(left)}: what was acknowledged is on {needed} alone"
        )
        use.goes_on()
        for node in left:
            cluster.start(node)

    cluster.kill(*rest)
    mischief.tell(f"{listed(rest)} killed: nothing can be acknowledged without {needed}")
    mischief.fault(f"{fault.what}, {use.one} that is needed", nodes, strike_the_needed, mend_without_the_leader)


def _ends(stage: Stage, fault: DiskFault, use: Use, node: NodeId, cause: Callable[[], None], said: str) -> None:
    """Check that a node ends because of its disk: with one line, status 1 and sound files."""
    use.begin()
    log = stage.cluster.log(node)
    began, before = time.monotonic(), log.stat().st_size
    cause()
    status = stage.mischief.wait_for_end(node, use.press)
    took = time.monotonic() - began
    text = log.read_bytes()[before:].decode(errors="backslashreplace")
    lines = [line for line in text.splitlines() if not re.match(r"\d{4}-\d\d-\d\dT", line)]
    if status != FAILED or len(lines) != 1 or not re.search(said, lines[0]) or "Traceback" in text:
        raise ClusterError(f"{node} ended with status {status} ({fault.what}), and said:\n{text}")
    stage.mischief.tell(f"{node} ended with status {status} after {took:.2f} s: {lines[0]}")
    checked = subprocess.run(
        [sys.executable, "-m", "madkv.cli", "check", str(stage.cluster.directory(node))],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=CHECK_SECONDS_MAX,
        check=False,
    )
    if checked.returncode:
        raise ClusterError(f"{node}'s directory is not sound:\n{checked.stdout}{checked.stderr}")
