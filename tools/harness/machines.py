"""A store that grows, under a tool: each of its machines is a process of `madkv start` on this one."""

import subprocess
import sys
from pathlib import Path

from madkv.local.cluster import LOOPBACK, ClusterError
from madkv.pki import authority as certificates
from madkv.ports import free_ports
from madkv.status.health import group_of, leader_of, slots_of, spare_machines
from madkv.status.query import Status, ask_map
from madkv.status.survey import survey_cluster
from madkv.tls import OPERATOR, SCHEME, name_of
from madkv.topology import NodeId, Topology
from tools.harness.cluster import Cluster

CERTIFICATE = "machines"
"""All machines share this one."""


class Machines(Cluster):
    """Machines go by names of managers: `m.1` is the second one of the shape. When entered, the first one serves."""

    def __init__(self, root: Path, count: int, tls: bool = False) -> None:
        """Describe a store that can grow to this number of machines."""
        addresses = tuple(f"{LOOPBACK}:{port}" for port in free_ports(count))
        super().__init__(Topology(addresses, (), count, addresses, ()), root, tls=tls)
        self.machines = self.shape.nodes("m")
        self._host = self.machines[0]
        """The machine that others join."""

    def __str__(self) -> str:
        return f"A store of its own: {self.told(self.machines[0])}"

    @property
    def address(self) -> str:
        """Return the addresses that clients need: those of the machines that run."""
        return ",".join(self.shape.address(each) for each in self.machines if self.is_running(each))

    def directory(self, node: NodeId) -> Path:
        """Return the directory of a machine."""
        return self.root / f"kv{node.replica}"

    def log(self, node: NodeId) -> Path:
        """Return the path of a machine's log."""
        return self.root / f"kv{node.replica}.log"

    def prepare(self) -> None:
        """Make the certificates, too."""
        super().prepare()
        if self.tls:
            # Only operators may let a machine join.
            operator, *nodes = f"{SCHEME}{OPERATOR}/{CERTIFICATE}", *map(name_of, map(str, self.shape.nodes()))
            authority = certificates.Authority(self.certificates)
            authority.issue(self.certificates, CERTIFICATE, operator, [LOOPBACK], also=nodes)

    def told(self, machine: NodeId) -> str:
        """Return the command that starts a machine, as users type it. A new machine joins those that run."""
        directory = self.directory(machine)
        join = "" if directory.exists() or machine == self._host else f" --join {self.shape.address(self._host)}"
        return f"madkv start {self.shape.address(machine)} --dir {directory}{join}"

    def command(self, node: NodeId) -> list[str]:
        """Return the same for this installation."""
        files = certificates.options_of(self.certificates, CERTIFICATE) if self.tls else ()
        return [sys.executable, "-m", "madkv.cli", *self.told(node).split()[1:], *files]

    def start_all(self) -> None:
        """Start the first machine."""
        self.start(self.machines[0])

    def wait_until_serving(self) -> None:
        """Wait until the first machine has the map."""
        self.wait_until(lambda: ask_map(self.address, self.operator) is not None, "the first machine")

    def grow(self, size: int) -> None:
        """Let machines join until there are so many, and wait until most of them can replace the others."""
        for machine in self.machines[:size]:
            if not self.is_running(machine):
                self.start(machine)
        self.wait_until(lambda: self.survives((size - 1) // 2), f"a store on {size} machines")

    def remove(self, machine: NodeId) -> None:
        """Remove a machine that was killed from the store, and its directory. Raises ClusterError."""
        words = "remove", self.shape.address(machine), "--managers", self.address
        files = () if self.operator is None else certificates.words(self.operator)
        command = [sys.executable, "-m", "madkv.cli", *words, *files]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ClusterError(done.stderr.strip())
        self.wipe(machine)
        self._host = next(each for each in self.machines if self.is_running(each))

    def leading(self) -> NodeId | None:
        """Return the machine on which the data has its leader. Its number in the store may be another one."""
        statuses = self._look()
        leader = leader_of(group_of(statuses, "s0"))
        addresses = {name: slot["address"] for name, slot in slots_of(statuses).items()}
        known = {self.shape.address(machine): machine for machine in self.machines}
        return known.get(addresses.get(str(leader), ""))

    def survives(self, count: int) -> bool:
        """Return whether this number of machines may fail."""
        return spare_machines(self._look()) == count

    def _look(self) -> dict[NodeId, Status | None]:
        return survey_cluster(self.address, self.operator, require_all=False).statuses
