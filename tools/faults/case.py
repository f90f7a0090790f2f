"""Run a cluster of real processes under faults while clients call it, and judge the result.

A case says what goes wrong. The rest is the same for all cases: a cluster of its own, the clients of the fuzzer, whose
calls are recorded and checked for linearizability, and a verdict. After each run of the clients, every key is read once
more: so a lost write shows, if it was acknowledged.
"""

import argparse
import inspect
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import ClassVar

from madkv.limits import MIB, NODE_MEMORY_BYTES
from madkv.local.cluster import STATE, ClusterError
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared, check_cluster, whole
from tools.common.transcript import Transcript
from tools.common.verdict import end_in_verdict
from tools.course import fuzz
from tools.faults.figures import table
from tools.faults.mischief import Mischief
from tools.harness.cluster import Cluster
from tools.recipes import certificates

UNFORESEEN = ("Traceback", "Unhandled", "unexpected", "not foreseen")
"""Words in a node's log that no fault explains."""
SIZES = {
    "partitions": "partitions of the cluster",
    "rf": "replicas of each partition",
    "managers": "managers of the cluster",
    "clients": "clients that call it",
}


class Case:
    """The base of all cases. The docstring of a case is its help text."""

    command: ClassVar[str]
    """How users start it."""
    verdict: ClassVar[str]
    """The last line; `{}` stands for PASSED or FAILED."""
    partitions, rf, managers, clients = 2, 3, 3, 5
    sizes: ClassVar[Sequence[str]] = tuple(SIZES)
    """Those of the four numbers above that are options."""
    replicas_min = 0
    """The least value of `rf` and `managers`, if they are options. With `rf` 0, partitions are servers of project 2."""
    keys: int | None = None
    """The number of keys that clients call. None: the fuzzer chooses."""
    has_tls = True
    memory_bytes_max = NODE_MEMORY_BYTES

    def __init__(self, options: argparse.Namespace) -> None:
        """Prepare the run. This may start the program again, in a namespace of its own."""
        self.options = options

    @classmethod
    def add_options(cls, parser: argparse.ArgumentParser) -> None:
        """Add the options that only this case has."""

    @classmethod
    def check(cls, parser: argparse.ArgumentParser, options: argparse.Namespace) -> None:
        """Refuse options that make no sense, by `parser.error`."""

    def cluster(self, root: Path) -> AbstractContextManager[Cluster]:
        """Return the cluster, which is started when it is entered."""
        options = self.options
        managers = options.managers if options.rf else 1
        return Cluster.local(root, options.partitions, options.rf or None, managers, certificates.are_wanted(options))

    def act(self, mischief: Mischief) -> Iterator[None]:
        """Do the faults while clients call. Yield at the start, and where clients may begin again with new keys."""
        raise NotImplementedError

    def judge(self, mischief: Mischief, out: Transcript) -> bool:
        """Report what only this case measures; return whether it is within its bounds."""
        return True


def at_least_one(text: str) -> int:
    """Read a whole number from 1 on."""
    number = whole(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, not {number}")
    return number


def parse_options(case: type[Case], argv: Sequence[str] | None) -> argparse.Namespace:
    """Read the command line of a case; exit with a message if it makes no sense."""
    parser = Parser(prog=case.command, description=inspect.getdoc(case))
    parser.set_defaults(
        module="p3", conflict="yes", ops=None, keys=case.keys, **{name: getattr(case, name) for name in SIZES}
    )
    case.add_options(parser)
    for name in case.sizes:
        more = "; 0: as in project 2" if name == "rf" and not case.replicas_min else ""
        parser.add_argument(f"--{name}", type=whole, help=f"{SIZES[name]}{more} (default: %(default)s)")
    add_shared(parser, "just", "log", "root", "tls")
    fuzz.add_options(parser)
    options = parser.parse_args(argv)
    for name in ("rf", "managers"):
        if name in case.sizes and getattr(options, name) < case.replicas_min:
            parser.error(f"{name} must be at least {case.replicas_min}, not {getattr(options, name)}")
    if not case.has_tls and certificates.are_wanted(options):
        parser.error("this case has no TLS: tls=no runs it without, whatever the environment says")
    case.check(parser, options)
    options.module = "p3" if options.rf else "p2"
    options.nclis = options.clients
    check_cluster(parser, options.rf or None, options.partitions, options.managers if options.rf else 1, options.nclis)
    fuzz.check_options(parser, options)
    return options


def run(case: Case, root: Path, out: Transcript) -> bool:
    """Run a case with a cluster in `root`; return whether it passed."""
    options = case.options
    if (root / STATE).exists():
        raise ClusterError(f"there is already a cluster in {root}")
    passed = True
    with case.cluster(root) as cluster:
        out.say(f"{cluster}; seed={options.seed}")
        mischief = Mischief(cluster, cluster.partition_map(), case.act, out.say)
        while passed and not mischief.is_done:
            options.address = cluster.address
            passed = fuzz.fuzz(options, out, mischief.beside)
            options.run, options.seed = None, options.seed + 1
        passed = _ends_well(cluster, out) and passed
    if mischief.faults:
        out.say("")
        for line in table(mischief.faults):
            out.say(line)
    if mischief.most_bytes:
        node, most = max(mischief.most_bytes.items(), key=lambda item: item[1])
        out.say(f"Most memory: {most / MIB:.0f} MiB, of {node}; allowed: {case.memory_bytes_max / MIB:.0f} MiB")
        passed = passed and most <= case.memory_bytes_max
    return mischief.is_done and case.judge(mischief, out) and passed


def _ends_well(cluster: Cluster, out: Transcript) -> bool:
    """End the cluster; return whether no node ended by itself, all ended in good order, and no log has a surprise."""
    wrong = [f"{node} has ended by itself:\n{cluster.log_tail(node)}" for node in cluster.fallen()]
    if not cluster.stop():
        wrong.append("Not every node ended when it was asked to.")
    for node in cluster.shape.nodes():
        text = cluster.log(node).read_text(errors="backslashreplace")
        at = min((place for word in UNFORESEEN if (place := text.find(word)) >= 0), default=None)
        if at is not None:
            wrong.append(f"{node} said:\n{text[max(0, at - 300) : at + 2000]}")
    for line in wrong:
        out.say(line)
    return not wrong


def main(case: type[Case], argv: Sequence[str] | None = None) -> int:
    """Run a case as a command; return its exit status, 0 if it passed."""
    options = parse_options(case, argv)
    prepared = case(options)

    def run_there(out: Transcript) -> bool:
        with tempfile.TemporaryDirectory(prefix="madkv-cluster-") as scratch:
            return run(prepared, options.root or Path(scratch), out)

    return end_in_verdict(options.log, run_there, case.verdict)


def run_case(case: type[Case]) -> None:
    """Run a case as this process, and end the process."""
    run_tool(case.command, lambda: main(case))
