"""A cluster on this machine, with one process per node, each of which can be stopped, paused and restarted.

All files are in one directory: a node's data in `<root>/<node>`, its log in `<root>/<node>.log`, and the topology in
`<root>/cluster.json`. The topology file lets another process take over the cluster with `Cluster.load`.
"""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Self

import attrs

from madkv.errors import InvalidArgument, MadKVError
from madkv.model.node_id import NodeId
from madkv.model.partitions import MANAGERS
from madkv.model.roles import OPERATOR
from madkv.model.status import Status
from madkv.model.topology import Topology
from madkv.model.wording import listed
from madkv.operate.admin_client import AdminClient
from madkv.pki import authority
from madkv.status.query import ask_map, ask_statuses
from madkv.status.quorum import can_vote
from madkv.status.statuses import Statuses, group_of, leader_of, leader_status
from madkv.storage.directory.directory import make_directory, wait_until_unused, write_durably
from madkv.storage.directory.mount_points import names_in, remove_directory
from madkv.system.ports import free_ports
from madkv.system.processes import AnyProcess, FoundProcess, find_nodes, stop_processes
from madkv.system.small_files import read_text
from madkv.tls import TLSFiles
from madkv.wire import codec
from madkv.wire.boxes import field

STATE = "cluster.json"
LOOPBACK = "127.0.0.1"
START_SECONDS_MAX = 180.0
"""The start-up timeout. Start-up takes over a minute on disks with a commit latency of 2 s."""
STOP_SECONDS_MAX = 10.0
"""The grace period between SIGTERM and SIGKILL."""
POLL_SECONDS = 0.1
LINES_SHOWN = 8
TAIL_BYTES = 1 << 16


class ClusterError(MadKVError):
    """A node exited unexpectedly, or did not respond in time."""


class Launcher[Id]:
    """Starts and stops the processes of some nodes, whatever program they run. Their files are in `root`."""

    _popen: Callable[..., subprocess.Popen[bytes]] = subprocess.Popen

    def __init__(self, root: Path) -> None:
        self.root = root
        self._is_prepared = False
        self._processes: dict[Id, AnyProcess] = {}
        """The processes that this object started or found, and has not stopped. They may have exited since."""

    @property
    def members(self) -> Sequence[Id]:
        """Return all nodes that can be started."""
        raise NotImplementedError

    def command(self, node: Id) -> list[str]:
        """Return the command that runs a node."""
        raise NotImplementedError

    def prepare(self) -> None:
        """Create what all nodes need. Called automatically when the first node starts."""
        self._is_prepared = True

    def directory(self, node: Id) -> Path:
        """Return the node's data directory."""
        return self.root / str(node)

    def log(self, node: Id) -> Path:
        """Return the path of the node's log, which covers all its runs."""
        return self.root / f"{node}.log"

    def is_running(self, node: Id) -> bool:
        """Return whether the node's process exists, even if it is paused."""
        process = self._processes.get(node)
        return process is not None and process.poll() is None

    def pid(self, node: Id) -> int | None:
        """Return the node's process id; None if it is not running."""
        return self._processes[node].pid if self.is_running(node) else None

    def start(self, node: Id) -> None:
        """Start a node on its existing directory, without waiting for it."""
        assert not self.is_running(node), f"{node} is already running"
        make_directory(self.root)
        if not self._is_prepared:
            self.prepare()
        with self.log(node).open("ab") as log:
            self._processes[node] = self._popen(
                self.command(node),
                cwd=self.root,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def kill(self, *nodes: Id) -> None:
        """Kill nodes simultaneously with SIGKILL."""
        self._stop_with(signal.SIGKILL, nodes)

    def terminate(self, *nodes: Id) -> bool:
        """Stop nodes with SIGTERM, and kill those that take too long. Return whether all shut down gracefully."""
        return self._stop_with(signal.SIGTERM, nodes)

    def wipe(self, node: Id) -> None:
        """Remove a node's directory. Raises WrongDirectory if it is in use."""
        self.check_unused(node)
        shutil.rmtree(self.directory(node), ignore_errors=True)

    def check_unused(self, *nodes: Id) -> None:
        """Raise WrongDirectory if the directory of any of these nodes is in use by a process.

        `is_running` can miss such a process, for example if the root was renamed while its nodes were running.
        """
        wait_until_unused(list(filter(Path.is_dir, map(self.directory, nodes))), STOP_SECONDS_MAX)

    def log_tail(self, node: Id) -> str:
        """Return the last lines of a node's log."""
        try:
            with self.log(node).open("rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - TAIL_BYTES))
                lines = log.read(TAIL_BYTES).decode(errors="backslashreplace").splitlines()
        except FileNotFoundError:
            return ""
        return "\n".join(f"  {node}: {line}" for line in lines[-LINES_SHOWN:])

    def stop(self) -> bool:
        """Stop all nodes. Return whether all shut down gracefully."""
        return self.terminate(*list(self._processes))

    def fallen(self) -> list[Id]:
        """Return the nodes that exited unexpectedly, rather than being stopped by this object."""
        return [node for node in self._processes if not self.is_running(node)]

    def check(self, when: str) -> None:
        """Raise ClusterError if a node has exited unexpectedly."""
        if fallen := self.fallen():
            words = "\n".join(map(self.log_tail, fallen))
            raise ClusterError(f"{', '.join(map(str, fallen))} ended {when}:\n{words}")

    def said(self) -> str:
        """Return the last lines of all logs."""
        return "\n".join(filter(None, map(self.log_tail, self.members)))

    def wait_until(self, holds: Callable[[], bool], what: str, seconds: float = START_SECONDS_MAX) -> None:
        """Wait until `holds` returns True. Raises ClusterError on a timeout, or if a node exits."""
        deadline = time.monotonic() + seconds
        while not holds():
            self.check(f"while waiting for {what}")
            if time.monotonic() > deadline:
                raise ClusterError(f"waited {seconds:.0f} s for {what}; the last lines of the logs:\n{self.said()}")
            time.sleep(POLL_SECONDS)  # Other processes send no notification.

    def _stop_with(self, number: signal.Signals, nodes: Iterable[Id]) -> bool:
        stopping = [self._processes.pop(node) for node in nodes if node in self._processes]
        return stop_processes(stopping, number, STOP_SECONDS_MAX)


class Cluster(Launcher[NodeId]):
    """Manages the node processes of a cluster.

    The TLS environment variables must be unset, or they would also apply to a cluster that does not use TLS.
    """

    p2p = False
    """Whether the replicas of a `local` cluster have dedicated peer ports."""

    def __init__(self, shape: Topology, root: Path, tls: bool = False) -> None:
        """Describe a cluster in the directory `root`, without starting it.

        With `tls`, certificates are issued when the first node starts.
        """
        super().__init__(root)
        self.shape = shape
        self.tls = tls

    @classmethod
    def local(
        cls, root: Path, partitions: int, rf: int | None, managers: int = 1, tls: bool = False, http: bool = False
    ) -> Self:
        """Return a cluster on free ports.

        If `rf` is None, it uses the unreplicated topology of project 2. With `http`, each node serves a status page.
        """
        ports = free_ports(Topology.ports_needed(partitions, rf, managers, http=http, p2p=cls.p2p))
        return cls(Topology.local(ports, partitions, rf, managers, p2p=cls.p2p), root, tls=tls)

    @classmethod
    def load(cls, root: Path) -> Self:
        """Return the cluster that was started in `root`. Raises ClusterError if there is none."""
        try:
            state = json.loads(read_text(root / STATE))
            shape = Topology(**{name: _tuple(value) for name, value in state["shape"].items()})
            cluster = cls(shape, root, tls=state.get("tls", False))
        except FileNotFoundError:
            raise ClusterError(f"there is no cluster in {root}") from None
        except (OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError, InvalidArgument) as error:
            raise ClusterError(f"{root / STATE} is damaged: {error}") from None
        cluster._is_prepared = True
        running = find_nodes()
        for node in shape.nodes():
            directory = os.path.realpath(cluster.directory(node))
            if directory in running:
                cluster._processes[node] = FoundProcess(running[directory], directory)
        return cluster

    @property
    def address(self) -> str:
        """Return the managers' addresses, which clients use to connect."""
        return ",".join(self.shape.managers)

    @property
    def members(self) -> list[NodeId]:
        """Return all nodes, managers first."""
        return self.shape.nodes()

    # --- One node ---------------------------------------------------------------------------------------------------

    @property
    def certificates(self) -> Path:
        """Return the directory with the certificates of all nodes, a client and an operator."""
        return (self.root / authority.DIRECTORY).absolute()

    @property
    def operator(self) -> TLSFiles | None:
        """Return the operator's TLS files; None without TLS."""
        return authority.files(self.certificates, OPERATOR) if self.tls else None

    def prepare(self) -> None:
        """Issue the certificates and save the topology."""
        if self.tls and not self.certificates.exists():
            authority.make(self.certificates, authority.hosts_of(self.shape), [authority.DEFAULT_CLIENT])
        state = {"shape": attrs.asdict(self.shape), "tls": self.tls}
        write_durably(self.root / STATE, json.dumps(state, indent=2) + "\n")
        super().prepare()

    def program(self, node: NodeId) -> list[str]:
        """Return the command that runs twistd for a node, without the node's options."""
        return twistd()

    def bound(self, node: NodeId) -> list[str]:
        """Return the options that say where a node listens."""
        return [f"--bind={LOOPBACK}"]

    def command(self, node: NodeId) -> list[str]:
        """Return the command that runs a node."""
        return [
            *self.program(node),
            *self.shape.command(node, str(self.directory(node).absolute())),
            *self.bound(node),
            *(authority.options_of(self.certificates, str(node)) if self.tls else ()),
        ]

    def replace_disk(self, node: NodeId) -> str | None:
        """Report a node's disk to the managers as lost. Return None on success, or the reason for the failure.

        The node must be stopped, so that a retried request cannot retire its new disk.
        """
        try:
            fields = field(b"node", str(node).encode())
            AdminClient(self.address, self.operator).call(MANAGERS, codec.REPLACE_DISK, fields)
        except MadKVError as error:
            return str(error)
        return None

    # --- All of them ------------------------------------------------------------------------------------------------

    def remove_files(self) -> list[str]:
        """Remove the files of a stopped cluster, and return the names of any unrelated files.

        Unrelated files are kept, and so is the root that contains them. If a node is still running, raises
        WrongDirectory without removing anything.
        """
        self.check_unused(*self.shape.nodes())
        for node in self.shape.nodes():
            self.wipe(node)
            self.log(node).unlink(missing_ok=True)
        if self.tls:
            shutil.rmtree(self.certificates, ignore_errors=True)
        (self.root / STATE).with_suffix(".new").unlink(missing_ok=True)  # left by an interrupted write
        (self.root / STATE).unlink(missing_ok=True)
        left = names_in(self.root)
        if not left:
            remove_directory(self.root)
        return left

    def statuses(self, nodes: Iterable[NodeId] | None = None) -> dict[NodeId, Status | None]:
        """Return each node's status; None for those that do not respond."""
        addresses = {node: self.shape.address(node) for node in (self.shape.nodes() if nodes is None else nodes)}
        said = ask_statuses(addresses.values(), self.operator)
        return {node: each if isinstance(each, dict) else None for node, each in zip(addresses, said, strict=True)}

    def leader(self, group: str) -> NodeId | None:
        """Return the leader of a group; None if no replica claims leadership."""
        return leader_of(self.statuses(self.shape.nodes(group)))

    def wait_until_serving(self) -> None:
        """Wait until each group has a leader that owns its keys, and a manager has the partition map."""
        self.wait_until(
            lambda: self._each_group_serves() and ask_map(self.address, self.operator) is not None, "the whole cluster"
        )

    def wait_until_caught_up(self, *nodes: NodeId) -> None:
        """Wait until these nodes have applied all committed entries, and all replicas in their groups are voters.

        A replica on a new disk starts as a learner, so the group depends on the other replicas until it is promoted.
        """
        self.wait_until(self.catching_up(nodes), f"{listed(nodes)} to catch up")

    def catching_up(self, nodes: Iterable[NodeId]) -> Callable[[], bool]:
        """Return a predicate that reports whether these nodes have caught up.

        The target is the leader's commit index when the predicate is first called. Later entries are ignored, because
        under load some node is always behind.
        """
        waiting = set(nodes)
        targets: dict[str, int] = {}

        def poll_once() -> bool:
            for group in {node.group for node in waiting}:
                statuses = self.statuses(self.shape.nodes(group))
                if theirs := leader_status(statuses):
                    target = targets.setdefault(group, theirs["commit"])
                    done = {node for node in self.shape.nodes(group) if has_caught_up(statuses, node, theirs, target)}
                    waiting.difference_update(done)
            return not waiting

        return poll_once

    def _each_group_serves(self) -> bool:
        statuses = self.statuses(self._processes)
        for group in self.shape.groups:
            leader = leader_of(group_of(statuses, group))
            if leader is None or (leader.partition is not None and not (statuses[leader] or {}).get("epoch")):
                return False
        return True


def has_caught_up(statuses: Statuses, node: NodeId, leaders: Status, target: int) -> bool:
    """Return whether a node has applied the entry `target` in its leader's term, and its whole group votes."""
    mine = statuses[node]
    if mine is None or not can_vote(mine) or mine.get("is_behind"):
        return False
    all_vote = all(len(each.get("voters", ())) == len(statuses) for each in (mine, leaders))
    return all_vote and mine.get("applied", -1) >= target and mine.get("term") == leaders["term"]


def twistd() -> list[str]:
    """Return the command that runs twistd in the foreground, with this interpreter. Raises ClusterError."""
    beside = Path(sys.executable).with_name("twistd")
    script = str(beside) if beside.exists() else shutil.which("twistd")
    if script is None:
        raise ClusterError(f"there is no twistd next to {sys.executable} or in the PATH: install Twisted there")
    return [sys.executable, script, "-n", "--pidfile="]


def _tuple(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value
