"""A cluster on a machine with faults: full and failing disks, stopped leaders, wrong clocks."""

import argparse
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from madkv.local.cluster import ClusterError
from madkv.topology import NodeId
from tools.common.options import whole
from tools.common.preload import NoCompiler
from tools.common.transcript import Transcript
from tools.faults import disk
from tools.faults.case import Case, run_case
from tools.faults.disk import SmallDisk
from tools.faults.machine_cases import CASES, NEED_DISKS, NEED_PRELOADING, Undecided
from tools.faults.machine_disks import GROUP, MANAGERS, Stage
from tools.faults.mischief import Mischief
from tools.harness.cluster import Cluster
from tools.harness.rigged import RiggedCluster


def cases(text: str) -> list[str]:
    """Read names of cases; return them in the order in which they run."""
    chosen = text.split(",")
    if not set(chosen) <= CASES.keys():
        raise argparse.ArgumentTypeError(f"{text!r}: cases are {', '.join(CASES)}")
    return [name for name in CASES if name in chosen]


class Machine(Case):
    """Run a cluster on a machine with faults: disks that are full, read-only or fail, leaders that stand still, clocks
    that are wrong. A node whose disk fails must end with one line, and its group must go on."""

    command = "./justw chaos::machine"
    verdict = "Machine faults result: {}"
    clients = 4
    replicas_min = 3
    keys = 24
    has_tls = False

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """Which faults, and how long."""
        some = ",".join(CASES)
        parser.add_argument("--cases", type=cases, default=[*CASES], help=f"some of {some}, with commas (default: all)")
        parser.add_argument(
            "--seconds", type=whole, default=10, help="how long leaders are stopped (default: %(default)s)"
        )

    @classmethod
    def check(cls, parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
        """Leaders must stand still for long enough."""
        if options.seconds < 2:
            parser.error(f"seconds must be at least 2, not {options.seconds}")

    def __init__(self, options: argparse.Namespace) -> None:
        """Enter a mount namespace, if a case needs disks and this machine can have them."""
        super().__init__(options)
        self._left_out: dict[str, str] = {}
        """Cases that this machine cannot run, and why."""
        self._undecided: list[str] = []
        self._disks: dict[NodeId, SmallDisk] = {}
        if any(name in NEED_DISKS for name in options.cases):
            why = disk.why_impossible()
            if why is None:
                disk.enter()
            else:
                self._leave_out(NEED_DISKS, why)

    def _leave_out(self, names: tuple[str, ...], why: str) -> None:
        self._left_out |= {name: why for name in self.options.cases if name in names}
        self.options.cases = [name for name in self.options.cases if name not in names]

    @contextmanager
    def cluster(self, root: Path) -> Iterator[Cluster]:
        """Give the nodes disks and clocks of their own. Raises ClusterError if this machine can run no case."""
        options = self.options
        cluster = RiggedCluster.local(root, options.partitions, options.rf, options.managers)
        try:
            cluster.rig()
        except NoCompiler as error:
            self._leave_out(NEED_PRELOADING, str(error))
        if not options.cases:
            raise ClusterError(f"this machine can run no case: {'; '.join(self._left_out.values())}")
        with ExitStack() as stack:
            if any(name in NEED_DISKS for name in options.cases):
                for node in (*cluster.shape.nodes(GROUP), *cluster.shape.nodes(MANAGERS)):
                    self._disks[node] = SmallDisk(root / f"{node}.image", cluster.directory(node))
                    stack.callback(self._disks[node].unmount)
            stack.enter_context(cluster)
            stack.enter_context(cluster.for_clients())
            yield cluster

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Run one case after the other."""
        cluster = mischief.cluster
        assert isinstance(cluster, RiggedCluster)
        for name in self.options.cases:
            yield
            mischief.let_them_call()
            mischief.tell(f"case {name}: {(CASES[name].__doc__ or '').rstrip('.')}")
            try:
                CASES[name](Stage(cluster, self._disks, mischief, self.options.seconds))
            except Undecided as why:
                self._undecided.append(f"Not decided: {name}: {why}")

    def judge(self, mischief: Mischief, out: Transcript) -> bool:
        """A case without a decision has not passed. One that cannot run here is only named."""
        for name, why in self._left_out.items():
            out.say(f"Left out: {name}: {why}")
        for line in self._undecided:
            out.say(line)
        return not self._undecided


if __name__ == "__main__":
    run_case(Machine)
