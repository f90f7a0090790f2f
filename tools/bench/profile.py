"""Profile a call: CPU time by layer in the client, leader and followers, and what each thread waits for.

Starts a single-partition cluster, with its servers and one line client under `sampler.py`. They are sampled while the
clients make one kind of call, once by CPU time and once by wall-clock time; a third run counts Python function calls.
The kernel's CPU time for each process is apportioned by sample counts, so a layer's share is accurate to about one per
cent. Sampling itself adds a few per cent.
"""

import argparse
import json
import os
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import attrs

from madkv.errors import MadKVError
from madkv.local.cluster import twistd
from madkv.local.interrupts import interrupt_on_terminate
from madkv.model.node_id import NodeId
from tools.bench.disk import add_data
from tools.bench.run import Bench, BenchError
from tools.bench.workload import CoreWorkload, read_properties, workload_text
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser, add_shared, check_cluster, whole
from tools.harness.cluster import Cluster
from tools.harness.fleet import Fleet
from tools.recipes import certificates

SETTLE_SECONDS = 1.0
"""Warm-up time before sampling starts."""
WRITTEN_SECONDS_MAX = 10.0
IDLE_SECONDS = 1.0
"""Duration of the idle baseline sample."""
RECORDS = 1000
GROUP = "s0"
LAYERS: tuple[tuple[str, tuple[str, ...]], ...] = (
    (
        "sockets",
        (
            "twisted/internet/tcp.py",
            "twisted/internet/fdesc.py",
            "madkv/client/io/event_loop.py",
            "madkv/client/io/connection.py",
            "/socket.py",
        ),
    ),
    ("reactor", ("twisted/", "madkv/node/epoll.py")),
    ("client", ("madkv/client/", "madkv.client", "madkv/shell/")),
    ("wire", ("madkv/wire/", "madkv.wire", "madkv/rpc/", "madkv.rpc", "madkv/node/peer")),
    ("raft", ("madkv/raft/", "madkv.raft")),
    ("storage", ("madkv/storage/", "madkv.storage", "madkv/replica/disk.py", "sortedcontainers")),
    ("state machine", ("madkv/state/", "madkv.state", "madkv/model/ranges.py")),
    (
        "service",
        (
            "madkv/server/reading.py",
            "madkv/server/writing.py",
            "madkv/server/authoriser.py",
            "madkv/model/arguments.py",
            "madkv/histogram.py",
        ),
    ),
    ("replica", ("madkv/replica/", "madkv/server/", "madkv.server", "madkv/node/", "madkv.node")),
)
"""Path fragments of each layer. A sample belongs to the first layer that matches its innermost frame's file."""
OTHER = "other"
WAITS = {
    "doPoll": "waits for sockets",
    "poll": "waits for sockets",
    "_wait": "waits for an answer",
    "_lines": "waits for a line",
    "commit": "in a commit",
    "__exit__": "in a commit",
}
"""A thread's activity when a wall-clock sample finds it in one of these functions."""
KINDS = {
    "put": {"readproportion": "0", "updateproportion": "0", "insertproportion": "1"},
    "swap": {"readproportion": "0", "updateproportion": "1"},
    "get": {"readproportion": "1", "updateproportion": "0"},
}


def layer_of(file: str) -> str:
    """Return the layer that a file belongs to."""
    return next((layer for layer, fragments in LAYERS if any(each in file for each in fragments)), OTHER)


@attrs.frozen
class Sampled:
    """The samples of one process."""

    seconds: float
    user: float
    system: float
    ticks: list[tuple[str, str, str, int]]
    """(thread, file, function, ticks)."""

    @staticmethod
    def of(path: Path) -> "Sampled":
        """Load a sampler's output file."""
        facts = json.loads(path.read_text())
        return Sampled(facts["seconds"], facts["user"], facts["system"], [tuple(row) for row in facts["ticks"]])

    def cpu_us(self, calls: int) -> dict[str, float]:
        """Return CPU microseconds per call, broken down by layer."""
        by_layer: Counter[str] = Counter()
        for _, file, _, count in self.ticks:
            by_layer[layer_of(file)] += count
        total = by_layer.total() or 1
        whole_us = (self.user + self.system) / max(1, calls) * 1e6
        return {layer: whole_us * count / total for layer, count in by_layer.most_common()}

    def without(self, idle: "Sampled | None") -> "Sampled":
        """Subtract the ticks that an idle process accumulates in the same time."""
        if idle is None:
            return self
        share = self.seconds / idle.seconds
        usual = {(thread, file, function): share * count for thread, file, function, count in idle.ticks}
        left = [
            (thread, file, function, round(count - usual.get((thread, file, function), 0)))
            for thread, file, function, count in self.ticks
        ]
        return attrs.evolve(self, ticks=[row for row in left if row[-1] > 0])

    def wall(self) -> dict[str, float]:
        """Return the activities of the main and disk threads, as fractions of wall-clock time."""
        by_thread: dict[str, Counter[str]] = {}
        for thread, file, function, count in self.ticks:
            if thread in ("MainThread", "madkv-disk"):
                by_thread.setdefault(thread, Counter())[WAITS.get(function, f"in {layer_of(file)}")] += count
        return {
            f"{'main' if thread == 'MainThread' else 'disk'}: {what}": count / counts.total()
            for thread, counts in sorted(by_thread.items(), reverse=True)
            for what, count in counts.most_common(4)
        }


class SampledCluster(Cluster):
    """A cluster whose servers run under the sampler."""

    clock = "cpu"

    def program(self, node: NodeId) -> list[str]:
        """Return the twistd command, under the sampler for servers. Managers are not on the request path."""
        python, *rest = twistd()
        if node.group != GROUP:
            return [python, *rest]
        return [python, "-m", "tools.bench.sampler", str(self.samples(node).absolute()), self.clock, *rest]

    def samples(self, node: NodeId) -> Path:
        """Return the path of a server's sample file."""
        return self.root / f"{node}.samples"


def sample(root: Path, clock: str, options: argparse.Namespace) -> tuple[int, float, dict[str, Sampled]]:
    """Run once. Return the number of sampled calls, their mean latency in us, and the samples by process role."""
    tls = certificates.tls_enabled(options)
    cluster = SampledCluster.local(root, partitions=1, rf=options.rf, managers=min(3, options.rf), tls=tls)
    cluster.clock = clock
    core = CoreWorkload(
        {**read_properties(workload_text("a")), "recordcount": str(RECORDS), "operationcount": "10000000"}
        | KINDS[options.kind],
        1,
        options.clients,
    )
    client_samples = root / "client.samples"
    client = ["-m", "madkv.client", "--managers", cluster.address]
    with cluster, Fleet([sys.executable, *client], options.clients - 1) as fleet:
        one = fleet.add([sys.executable, "-m", "tools.bench.sampler", str(client_samples), clock, *client])
        bench = Bench(fleet, core)
        bench.ready()
        loads = core.load()
        bench.phase("Load", [loads] * options.clients, RECORDS)
        leader = cluster.leader(GROUP)
        idle = _calls_of_idle_servers(cluster) if clock == "calls" else {}
        pids = [pid for node in cluster.shape.nodes(GROUP) if (pid := cluster.pid(node)) is not None]
        pids.append(one.process.pid)
        helper = threading.Thread(target=_signal_all, args=(pids, options.seconds))
        helper.start()
        run = bench.phase(
            "Run",
            [core.calls(number) for number in range(options.clients)],
            seconds=options.seconds + 2 * SETTLE_SECONDS,
        )
        helper.join()
        _wait_for([client_samples, *(cluster.samples(node) for node in cluster.shape.nodes(GROUP))])
        bench.stop()
        found = {"client": Sampled.of(client_samples)}
        for node in cluster.shape.nodes(GROUP):
            role = "leader" if node == leader else f"follower {node}"
            found[role] = Sampled.of(cluster.samples(node)).without(idle.get(str(node)))
    return int(run.throughput * options.seconds), 1e6 * options.clients / run.throughput, found


def _calls_of_idle_servers(cluster: SampledCluster) -> dict[str, Sampled]:
    """Sample the servers' background activity: heartbeats and timers."""
    nodes = cluster.shape.nodes(GROUP)
    _signal_all([pid for node in nodes if (pid := cluster.pid(node)) is not None], IDLE_SECONDS)
    _wait_for([cluster.samples(node) for node in nodes])
    idle = {str(node): Sampled.of(cluster.samples(node)) for node in nodes}
    for node in nodes:
        cluster.samples(node).unlink()
    return idle


def report_calls(calls: int, roles: dict[str, Sampled], emit: Callable[[str], None]) -> None:
    """Print the Python function calls per request, and the number of files involved."""
    for role, sampled in roles.items():
        functions: Counter[tuple[str, str]] = Counter()
        for _, file, function, count in sampled.ticks:
            functions[file, function] += count
        often = [file for (file, _), count in functions.items() if count >= calls / 2]
        total = functions.total() / max(1, calls)
        emit(f"* {role}: {total:.0f} Python calls a call, in {len(set(often))} files")
    emit("")


def _signal_all(pids: Sequence[int], seconds: float) -> None:
    time.sleep(SETTLE_SECONDS)
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        for pid in pids:
            os.kill(pid, number)
        if number is signal.SIGUSR1:
            time.sleep(seconds)


def _wait_for(paths: Sequence[Path]) -> None:
    deadline = time.monotonic() + WRITTEN_SECONDS_MAX
    while not all(path.exists() for path in paths):
        if time.monotonic() > deadline:
            raise BenchError("a process has not written its samples")
        time.sleep(0.05)


def report(kind: str, clients: int, cpu: Any, wall: Any, emit: Callable[[str], None]) -> None:
    """Print the tables as Markdown."""
    calls, latency_us, sampled = cpu
    roles = list(sampled)
    emit(f"{kind}, {clients} client{'s' if clients > 1 else ''}: {latency_us:,.0f} us a call on average")
    emit("")
    emit("| CPU us a call | " + " | ".join(roles) + " |")
    emit("|---|" + "---:|" * len(roles))
    # Only one client was sampled, so use its share of the calls.
    by_role = {role: each.cpu_us(calls // clients if role == "client" else calls) for role, each in sampled.items()}
    for layer in [*(layer for layer, _ in LAYERS), OTHER]:
        if any(layers.get(layer, 0) >= 0.05 for layers in by_role.values()):
            emit(f"| {layer} | " + " | ".join(f"{by_role[role].get(layer, 0):.1f}" for role in roles) + " |")
    emit("| **all** | " + " | ".join(f"**{sum(by_role[role].values()):.1f}**" for role in roles) + " |")
    emit("| of it in the system | " + " | ".join(
        f"{sum(by_role[role].values()) * each.system / max(1e-9, each.user + each.system):.1f}"
        for role, each in sampled.items()
    ) + " |")  # fmt: skip
    emit("")
    for role, each in wall[2].items():
        emit(f"* {role}: " + ", ".join(f"{what} {share:.0%}" for what, share in each.wall().items()))
    emit("")


def profile(options: argparse.Namespace) -> int:
    """Sample with each clock and print the tables."""
    try:
        interrupt_on_terminate()
        with tempfile.TemporaryDirectory(prefix="madkv-profile-", dir=options.data) as root:
            cpu, wall, counted = (sample(Path(root) / clock, clock, options) for clock in ("cpu", "wall", "calls"))
    except (BenchError, MadKVError, OSError) as error:
        complain(f"bench::profile: {error}")
        return 1
    report(options.kind, options.clients, cpu, wall, print)
    calls, _, roles = counted
    report_calls(calls, {role: sampled for role, sampled in roles.items() if role != "client"}, print)
    return 0


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    parser = Parser(prog="./justw bench::profile", description=__doc__)
    parser.add_argument("--kind", choices=tuple(KINDS), default="put", help="kind of call (default: %(default)s)")
    parser.add_argument("--clients", type=whole, default=1, help="number of clients (default: %(default)s)")
    parser.add_argument("--rf", type=whole, default=3, help="replicas (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=10.0, help="duration of each run (default: %(default)g)")
    add_data(parser)
    add_shared(parser, "tls")
    options = parser.parse_args(argv)
    if not (options.clients >= 1 and options.rf >= 1 and options.seconds > 0):
        parser.error("clients, rf and seconds must be more than 0")
    check_cluster(parser, options.rf, managers=min(3, options.rf), clients=options.clients)
    return profile(options)


if __name__ == "__main__":
    run_tool("madkv profile", main)
