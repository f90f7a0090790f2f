"""`madkv cluster`: a cluster on this machine, in the background."""

import argparse
import fcntl
import os
import shlex
import shutil
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from madkv.console import fail, say, tell
from madkv.errors import InvalidArgument, MadKVError
from madkv.local.cluster import STATE, Cluster, ClusterError, listed
from madkv.local.interrupts import hold_interrupts, interrupt_on_terminate
from madkv.local.options import MANAGERS_DEFAULT, PARTITIONS_DEFAULT, REPLICAS_DEFAULT
from madkv.local.restart import restart_all
from madkv.monitor.option import read_http
from madkv.pki import authority
from madkv.settings import about
from madkv.status.health import slot_state, table, why_needed
from madkv.status.survey import ClusterStatus, Survey
from madkv.tls import VARIABLES, TLSFiles
from madkv.topology import NodeId

REPLACED_SECONDS_MAX = 60.0
INTERRUPTED = 130


def run(options: argparse.Namespace) -> int:
    """Run one of the commands. Return the exit status."""
    interrupt_on_terminate()
    for variable in VARIABLES:
        os.environ.pop(variable, None)  # a cluster has certificates of its own, or none
    try:
        if options.root.exists() and not options.root.is_dir():
            raise ClusterError(f"{options.root} is a file: the root of a cluster is a directory")
        if options.action == "status":
            return status(options)
        with _alone(options.root, makes=options.action == "up"):
            return COMMANDS[options.action](options)
    except (MadKVError, OSError) as error:
        return fail("cluster", error, 1)
    except KeyboardInterrupt:
        return fail("cluster", "interrupted", INTERRUPTED)


def _options_of(cluster: Cluster) -> dict[str, int | str]:
    """Return the options that make such a cluster."""
    shape = cluster.shape
    sizes = {"partitions": shape.partitions, "rf": shape.rf or 0, "managers": len(shape.managers)}
    return sizes | {name: "yes" if has else "no" for name, has in (("tls", cluster.tls), ("http", shape.http))}


def described(cluster: Cluster) -> str:
    """Return the same as text, without switches that are off."""
    return " ".join(f"{name}={value}" for name, value in _options_of(cluster).items() if value != "no")


def _new(root: Path, options: argparse.Namespace) -> Cluster:
    if root.exists() and any(root.iterdir()):
        raise ClusterError(f"{root} is not empty, and has no cluster: choose another root")
    rf = REPLICAS_DEFAULT if options.rf is None else options.rf or None
    managers = options.managers
    if rf is None and managers not in (None, 1):
        raise InvalidArgument(f"managers: must be 1 with rf=0, not {managers}")
    partitions = PARTITIONS_DEFAULT if options.partitions is None else options.partitions
    if options.http == "yes":
        with about("http"):
            read_http("0")
    count = 1 if rf is None else MANAGERS_DEFAULT if managers is None else managers
    return Cluster.local(root, partitions, rf, count, options.tls == "yes", options.http == "yes")


def _load(root: Path) -> Cluster:
    """Return the cluster in `root`. Raises ClusterError if there is none."""
    if not (root / STATE).exists():
        raise ClusterError(f"there is no cluster in {root}: start one with `up`, or name the root of another one")
    return Cluster.load(root)


def _present(root: Path, options: argparse.Namespace) -> Cluster:
    """Return the cluster in `root`. Raises ClusterError if it is not the one that the options describe."""
    cluster = Cluster.load(root)
    has = _options_of(cluster)
    if wrong := [f"{name}={asked}" for name in has if (asked := getattr(options, name)) not in (None, has[name])]:
        raise ClusterError(
            f"the cluster in {root} has {described(cluster)}, which cannot change to {' '.join(wrong)}: "
            "remove it with `down`, or choose another root"
        )
    return cluster


@contextmanager
def _alone(root: Path, makes: bool) -> Iterator[None]:
    """Keep other commands from changing the cluster in `root`. With `makes`, create that directory if necessary."""
    made = False
    while True:
        if makes:
            try:
                root.mkdir(parents=True)
                made = True
            except FileExistsError:
                pass  # perhaps another command has just made it
        try:
            held = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
        except OSError:
            yield  # there is no cluster, and the command says so
            return
        try:
            fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            tell(f"madkv cluster: waiting for another command that uses {root}")
            fcntl.flock(held, fcntl.LOCK_EX)
        if root.exists() and os.path.samestat(os.fstat(held), root.stat()):
            break
        os.close(held)  # `down` has removed this directory, so the lock keeps no other command out
    try:
        yield
    finally:
        if made and root.is_dir() and not any(root.iterdir()):
            root.rmdir()
        os.close(held)


def up(options: argparse.Namespace) -> int:
    """Start a cluster, or those nodes of an existing one that do not run; wait until it serves.

    If that fails or is interrupted, end the nodes that were started.
    """
    root: Path = options.root
    is_new = not (root / STATE).exists()
    cluster = _new(root, options) if is_new else _present(root, options)
    began = time.monotonic()
    idle = [node for node in cluster.shape.nodes() if not cluster.is_running(node)]
    if not is_new:
        again = f"started again: {listed(idle)}" if idle else "all nodes are running"
        say(f"the cluster exists already: {described(cluster)}; {again}")
    started: list[NodeId] = []
    try:
        for node in idle:
            with hold_interrupts():  # every process that was started has to be in `started`
                cluster.start(node)
                started.append(node)
        cluster.wait_until_serving()
        cluster.wait_until(lambda: None not in cluster.statuses(started).values(), f"an answer from {listed(started)}")
    except BaseException:
        cluster.terminate(*started)
        if started:
            left = "its files stay" if is_new else "the others still run"
            tell(f"madkv cluster: ended the nodes that were started ({listed(started)}); {left} in {root}")
        elif is_new and root.exists():
            cluster.remove_files()  # On a full disk the state may be missing. The next `up` would refuse the rest.
        raise
    say(f"the cluster serves after {time.monotonic() - began:.1f} s; files and logs are in {root}")
    return _report(cluster)


def down(options: argparse.Namespace) -> int:
    """End all nodes. Remove the files that the cluster has made, if the options do not say to keep them."""
    cluster = _load(options.root)
    in_order = cluster.stop()
    left = [] if options.keep == "yes" else cluster.remove_files()
    say(f"ended{'' if in_order else ', some by force'}; files {'kept' if options.keep == 'yes' else 'removed'}")
    if left:
        say(f"{options.root} stays, because it has other files: {', '.join(left)}")
    return 0 if in_order else 1


def kill_node(options: argparse.Namespace) -> int:
    """Kill one node."""
    cluster = _load(options.root)
    node = cluster.shape.node(options.node)
    if not cluster.is_running(node):
        raise ClusterError(f"{node} does not run")
    cluster.kill(node)
    say(f"killed {node}")
    return 0


def start_node(options: argparse.Namespace) -> int:
    """Start one node again, and wait until it has caught up."""
    cluster = _load(options.root)
    node = cluster.shape.node(options.node)
    if cluster.is_running(node):
        raise ClusterError(f"{node} runs already")
    cluster.start(node)
    group = cluster.shape.nodes(node.group)
    if 2 * sum(map(cluster.is_running, group)) <= len(group):
        say(f"{node} runs, but too few of its group do; `up` starts the others")
        return 0
    cluster.wait_until_caught_up(node)
    say(f"{node} has caught up")
    return 0


def rolling_restart(options: argparse.Namespace) -> int:
    """Restart every node, one after another. No call fails; calls to a group of one replica wait for it."""
    cluster = _load(options.root)
    if down := [node for node in cluster.shape.nodes() if not cluster.is_running(node)]:
        raise ClusterError(f"{listed(down)}: not running, so others may be needed; `up` starts all")
    for group in cluster.shape.groups:
        if len(cluster.shape.nodes(group)) == 1 and group != "m":
            say(f"{group} has one replica: calls to it wait while that is restarted")
    began = time.monotonic()
    restart_all(cluster, say, held=hold_interrupts)
    say(f"all nodes are restarted, after {time.monotonic() - began:.1f} s")
    return _report(cluster)


def replace_disk(options: argparse.Namespace) -> int:
    """Give up the disk of a node, start the node on an empty one, and wait until it has caught up."""
    cluster = _load(options.root)
    node = cluster.shape.node(options.node)
    if why := why_needed(node, cluster.statuses(cluster.shape.nodes(node.group))):
        raise ClusterError(f"group {node.group} needs {node}: {why}")
    was_running = cluster.is_running(node)
    cluster.kill(node)
    cluster.check_unused(node)
    if why := cluster.replace_disk(node):
        if was_running:
            cluster.start(node)
        raise ClusterError(why)
    cluster.wipe(node)
    cluster.start(node)
    say(f"the disk of {node} is given up; waiting until the new one has caught up")
    has_caught_up = cluster.catching_up([node])
    cluster.wait_until(
        lambda: has_caught_up() and slot_state(cluster.statuses(cluster.shape.nodes("m")), node) == "registered",
        f"{node} to catch up",
        REPLACED_SECONDS_MAX,
    )
    say(f"{node} has caught up on an empty disk")
    return 0


def status(options: argparse.Namespace) -> int:
    """Print the state of every node. Return 1 if there are problems."""
    return _report(_load(options.root))


def _report(cluster: Cluster) -> int:
    addresses = {node: cluster.shape.address(node) for node in cluster.shape.nodes()}
    files = authority.files(cluster.certificates, authority.USUAL_CLIENT) if cluster.tls else None
    look = Survey(cluster.operator).poll_addresses(addresses)
    code = report(look, {node: cluster.pid(node) for node in addresses}, cluster.address, files)
    for node, page in cluster.shape.pages().items():
        say(f"{'pages' if node == cluster.shape.nodes()[0] else ''.ljust(5)}  {str(node).ljust(6)}{page}")
    return code


def report(look: ClusterStatus, pids: Mapping[NodeId, int | None] | None, managers: str, files: TLSFiles | None) -> int:
    """Print the state of a cluster, and the command that opens a shell on it with these TLS files.

    Return the exit status: 1 if there are problems.
    """
    words = [_madkv(), "shell", *(authority.words(files) if files else ()), "--managers", managers]
    say("\n".join([*table(look.statuses, pids), *look.remarks, f"clients: {shlex.join(words)}"]))
    return 1 if look.ailments else 0


def _madkv() -> str:
    """Return the name of this installation's `madkv`, with its directory unless that is in the PATH."""
    command = Path(sys.executable).with_name("madkv")
    found = shutil.which("madkv")
    if not command.exists() or (found and os.path.samefile(found, command)):
        return "madkv"
    return os.path.relpath(command) if command.is_relative_to(Path.cwd()) else str(command)


COMMANDS = {
    "up": up,
    "kill-node": kill_node,
    "start-node": start_node,
    "replace-disk": replace_disk,
    "rolling-restart": rolling_restart,
    "down": down,
}
