"""A growable cluster for tools, in which each machine is a local `madkv start` process."""

import subprocess
import sys
from pathlib import Path

from madkv.local.cluster import LOOPBACK, ClusterError
from madkv.pki import authority as certificates
from madkv.ports import free_ports
from madkv.status.health import group_of, leader_of, slots_of
from madkv.status.machines import spare_machines
from madkv.status.query import Status, ask_map
from madkv.status.survey import survey_cluster
from madkv.tls import OPERATOR, SCHEME, name_of
from madkv.topology import NodeId, Topology
from tools.harness.cluster import Cluster

CERTIFICATE = "machines"
"""The name of the certificate that all machines share."""


class Machines(Cluster):
    """Machines are identified by manager ids: `m.1` is the second. On entry, only the first one is serving."""

    def __init__(self, root: Path, count: int, tls: bool = False) -> None:
        """Define a cluster that can grow to `count` machines."""
        addresses = tuple(f"{LOOPBACK}:{port}" for port in free_ports(count))
        super().__init__(Topology(addresses, (), count, addresses, ()), root, tls=tls)
        self.machines = self.shape.nodes("m")
        self._host = self.machines[0]
        """The machine that new machines join through."""

    def __str__(self) -> str:
        return f"Temporary cluster: {self.user_command(self.machines[0])}"

    @property
    def address(self) -> str:
        """The addresses of the running machines, for clients."""
        return ",".join(self.shape.address(each) for each in self.machines if self.is_running(each))

    def directory(self, node: NodeId) -> Path:
        """Return the directory of a machine."""
        return self.root / f"kv{node.replica}"

    def log(self, node: NodeId) -> Path:
        """Return the path of a machine's log."""
        return self.root / f"kv{node.replica}.log"

    def prepare(self) -> None:
        """Prepare the cluster, and issue the machines' certificate."""
        super().prepare()
        if self.tls:
            # Joining requires operator permissions.
            operator, *nodes = f"{SCHEME}{OPERATOR}/{CERTIFICATE}", *map(name_of, map(str, self.shape.nodes()))
            authority = certificates.Authority(self.certificates)
            authority.issue(self.certificates, CERTIFICATE, operator, [LOOPBACK], also=nodes)

    def user_command(self, machine: NodeId) -> str:
        """Return a machine's start command as a user would type it, with `--join` if the machine is new."""
        directory = self.directory(machine)
        join = "" if directory.exists() or machine == self._host else f" --join {self.shape.address(self._host)}"
        return f"madkv start {self.shape.address(machine)} --dir {directory}{join}"

    def command(self, node: NodeId) -> list[str]:
        """Return a machine's start command for this interpreter."""
        files = certificates.options_of(self.certificates, CERTIFICATE) if self.tls else ()
        return [sys.executable, "-m", "madkv.cli", *self.user_command(node).split()[1:], *files]

    def start_all(self) -> None:
        """Start the first machine."""
        self.start(self.machines[0])

    def wait_until_serving(self) -> None:
        """Wait until the first machine has the partition map."""
        self.wait_until(lambda: ask_map(self.address, self.operator) is not None, "the first machine")

    def grow(self, size: int) -> None:
        """Add machines until there are `size`, and wait until the cluster tolerates the loss of any minority."""
        for machine in self.machines[:size]:
            if not self.is_running(machine):
                self.start(machine)
        self.wait_until(lambda: self.survives((size - 1) // 2), f"the cluster to grow to {size} machines")

    def remove(self, machine: NodeId) -> None:
        """Remove a killed machine from the cluster, and delete its directory. Raises ClusterError."""
        words = "remove", self.shape.address(machine), "--managers", self.address
        files = () if self.operator is None else certificates.words(self.operator)
        command = [sys.executable, "-m", "madkv.cli", *words, *files]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise ClusterError(done.stderr.strip())
        self.wipe(machine)
        self._host = next(each for each in self.machines if self.is_running(each))

    def leader_machine(self) -> NodeId | None:
        """Return the machine that hosts the data leader. Its replica number in the cluster may differ from its id
        here.
        """
        statuses = self._statuses()
        leader = leader_of(group_of(statuses, "s0"))
        addresses = {name: slot["address"] for name, slot in slots_of(statuses).items()}
        known = {self.shape.address(machine): machine for machine in self.machines}
        return known.get(addresses.get(str(leader), ""))

    def survives(self, count: int) -> bool:
        """Return whether the cluster tolerates exactly `count` machine failures."""
        return spare_machines(self._statuses()) == count

    def _statuses(self) -> dict[NodeId, Status | None]:
        return survey_cluster(self.address, self.operator, require_all=False).statuses
