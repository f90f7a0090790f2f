"""Starts MadKV or etcd on three machines."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from tools.bench.peers import launch
from tools.harness.gateway import Server
from tools.harness.machines import Machines


class Setup(NamedTuple):
    """Rows with equal setups share their stores."""

    partitions: int = 1
    """MadKV's partitions: 1, or 3 that begin at the keys a, b and c."""
    tls: bool = False
    has_long_values: bool = False
    """A long value moves its whole partition to slower paths, which would distort the other rows."""


class Store(NamedTuple):
    """A running store. The address of etcd is that of its leader."""

    root: Path
    setup: Setup
    address: str
    pids: list[int]
    gateway: Server | None = None


@contextmanager
def running_store(parent: Path, setup: Setup, is_etcd: bool) -> Iterator[Store]:
    """Run a store in a temporary directory. Meanwhile, MadKV's clients find its certificates in the environment."""
    with ExitStack() as stack:
        root = Path(stack.enter_context(TemporaryDirectory(prefix="madkv-features-", dir=parent))).absolute()
        if is_etcd:
            etcd = stack.enter_context(launch.etcd(root, setup.tls, ["--max-txn-ops=20000"]))
            yield Store(root, setup, etcd.client[-1], list(etcd.pids))
            return
        machines = stack.push(Machines(root, 3, setup.tls, setup.partitions))
        peers = ",".join(map(machines.address_of, machines.machines))
        splits = ["--partitions", "3", "--splits", "b,c"] if setup.partitions > 1 else []
        for machine in machines.machines:  # Like etcd's members, they found the store together.
            machines.arguments[machine] = [machines.address_of(machine), "--peers", peers, *splits]
        machines.grow(3)
        yield Store(root, setup, peers, [process.pid for process in machines.processes()])
