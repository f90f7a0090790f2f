"""The subcommands of `madkv cluster`, which runs a cluster on this machine in the background."""

import argparse
import fcntl
import os
import shlex
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from madkv.errors import InvalidArgument, MadKVError
from madkv.model.node_id import NodeId
from madkv.model.settings import about
from madkv.monitor.option import parse_http
from madkv.operate.admin_client import AdminClient
from madkv.pki import authority
from madkv.status.quorum import why_needed
from madkv.status.report import table
from madkv.status.statuses import slot_state
from madkv.status.survey import Survey
from madkv.storage.directory.directory import make_directory, sync_directory
from madkv.storage.directory.mount_points import names_in
from madkv.system.console import fail, say, tell
from madkv.tls import VARIABLES
from madkv.trial_cluster.cluster import STATE, Cluster, ClusterError, listed
from madkv.trial_cluster.interrupts import hold_interrupts, interrupt_on_terminate
from madkv.trial_cluster.options import MANAGERS_DEFAULT, PARTITIONS_DEFAULT, REPLICAS_DEFAULT
from madkv.trial_cluster.restart import restart_all

REPLACED_SECONDS_MAX = 60.0
INTERRUPTED = 130


def run(options: argparse.Namespace) -> int:
    """Run a subcommand, and return the exit status."""
    interrupt_on_terminate()
    for variable in VARIABLES:
        os.environ.pop(variable, None)  # a cluster uses its own certificates, or none
    try:
        if options.root.exists() and not options.root.is_dir():
            raise ClusterError(f"{options.root} is a file: the root of a cluster is a directory")
        if options.action == "status":
            return status(options)
        with _exclusive(options.root, create=options.action == "up"):
            return COMMANDS[options.action](options)
    except (MadKVError, OSError) as error:
        return fail("cluster", error, 1)
    except KeyboardInterrupt:
        return fail("cluster", "interrupted", INTERRUPTED)


def _options_of(cluster: Cluster) -> dict[str, int | str]:
    """Return the options that would create this cluster."""
    shape = cluster.shape
    sizes = {"partitions": shape.partitions, "rf": shape.rf or 0, "managers": len(shape.managers)}
    return sizes | {name: "yes" if has else "no" for name, has in (("tls", cluster.tls), ("http", shape.http))}


def described(cluster: Cluster) -> str:
    """Format a cluster's options, omitting switches that are off."""
    return " ".join(f"{name}={value}" for name, value in _options_of(cluster).items() if value != "no")


def _new(root: Path, options: argparse.Namespace) -> Cluster:
    if root.exists() and names_in(root):
        raise ClusterError(f"{root} is not empty, and has no cluster: choose another root")
    rf = REPLICAS_DEFAULT if options.rf is None else options.rf or None
    managers = options.managers
    if rf is None and managers not in (None, 1):
        raise InvalidArgument(f"managers: must be 1 with rf=0, not {managers}")
    partitions = PARTITIONS_DEFAULT if options.partitions is None else options.partitions
    if options.http == "yes":
        with about("http"):
            parse_http("0")
    count = 1 if rf is None else MANAGERS_DEFAULT if managers is None else managers
    return Cluster.local(root, partitions, rf, count, options.tls == "yes", options.http == "yes")


def _load(root: Path) -> Cluster:
    """Return the cluster in `root`. Raises ClusterError if there is none."""
    if not (root / STATE).exists():
        raise ClusterError(f"there is no cluster in {root}: start one with `up`, or name the root of another one")
    return Cluster.load(root)


def _present(root: Path, options: argparse.Namespace) -> Cluster:
    """Return the cluster in `root`. Raises ClusterError if it does not match the options."""
    cluster = Cluster.load(root)
    has = _options_of(cluster)
    if wrong := [f"{name}={asked}" for name in has if (asked := getattr(options, name)) not in (None, has[name])]:
        raise ClusterError(
            f"the cluster in {root} has {described(cluster)}, which cannot change to {' '.join(wrong)}: "
            "leave that out, or choose another root. `down` deletes this cluster with its data"
        )
    return cluster


@contextmanager
def _exclusive(root: Path, create: bool) -> Iterator[None]:
    """Lock the cluster in `root` against concurrent commands. With `create`, create the directory if necessary."""
    created = False
    while True:
        if create:
            try:
                make_directory(root.parent)
                root.mkdir()
                sync_directory(root.parent)
                created = True
            except FileExistsError:
                pass  # another command may have just created it
        try:
            held = os.open(root, os.O_RDONLY | os.O_DIRECTORY)
        except OSError:
            yield  # there is no cluster; the command itself reports that
            return
        try:
            fcntl.flock(held, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            tell(f"madkv cluster: waiting for another command that uses {root}")
            fcntl.flock(held, fcntl.LOCK_EX)
        if root.exists() and os.path.samestat(os.fstat(held), root.stat()):
            break
        os.close(held)  # `down` has removed this directory, so locking it no longer excludes other commands
    try:
        yield
    finally:
        if created and root.is_dir() and not any(root.iterdir()):
            root.rmdir()
        os.close(held)


def up(options: argparse.Namespace) -> int:
    """Start a new cluster, or the stopped nodes of an existing one, and wait until it is serving.

    On a failure or an interrupt, stop the nodes that this call started.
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
            with hold_interrupts():  # every started process must be recorded in `started`
                cluster.start(node)
                started.append(node)
        cluster.wait_until_serving()
        cluster.wait_until(lambda: None not in cluster.statuses(started).values(), f"an answer from {listed(started)}")
    except BaseException:
        cluster.terminate(*started)
        if started:
            left = "its files stay" if is_new else "the others still run"
            tell(f"madkv cluster: stopped the nodes that were started ({listed(started)}); {left} in {root}")
        elif is_new and root.exists():
            # On a full disk the state file may be missing, and the next `up` would reject the leftovers.
            cluster.remove_files()
        raise
    say(f"the cluster serves after {time.monotonic() - began:.1f} s; files and logs are in {root}")
    with suppress(ClusterError):  # The report names a follower that takes longer.
        cluster.wait_until(cluster.catching_up(cluster.shape.nodes()), "the followers", seconds=5)
    return _report(cluster)


def down(options: argparse.Namespace) -> int:
    """Stop all nodes, and remove the cluster's files unless the options say to keep them."""
    cluster = _load(options.root)
    is_graceful = cluster.stop()
    left = [] if options.keep == "yes" else cluster.remove_files()
    say(f"ended{'' if is_graceful else ', some by force'}; files {'kept' if options.keep == 'yes' else 'removed'}")
    if left:
        say(f"{options.root} stays, because it has other files: {', '.join(left)}")
    return 0 if is_graceful else 1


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
    """Restart one node, and wait until it has caught up."""
    cluster = _load(options.root)
    node = cluster.shape.node(options.node)
    if cluster.is_running(node):
        raise ClusterError(f"{node} is already running")
    cluster.start(node)
    group = cluster.shape.nodes(node.group)
    if 2 * sum(map(cluster.is_running, group)) <= len(group):
        say(f"{node} runs, but too few of its group do; `up` starts the others")
        return 0
    cluster.wait_until_caught_up(node)
    say(f"{node} has caught up")
    return 0


def rolling_restart(options: argparse.Namespace) -> int:
    """Restart the nodes one at a time. No client call fails, but calls to a single-replica group block meanwhile."""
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
    """Retire a node's disk, restart the node on an empty one, and wait until it has caught up."""
    cluster = _load(options.root)
    node = cluster.shape.node(options.node)
    with suppress(MadKVError):  # If no manager responds, a later step reports it.
        AdminClient(cluster.address, cluster.operator).await_settled([node])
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
    say(f"the disk of {node} is retired; waiting until the new one has caught up")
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
    """Print the state of a cluster, and the command that opens a shell on it. Return 1 if there are problems."""
    addresses = {node: cluster.shape.address(node) for node in cluster.shape.nodes()}
    current = Survey(cluster.operator).poll_addresses(addresses)
    pids = {node: cluster.pid(node) for node in addresses}
    tls_options = authority.words(cluster.operator) if cluster.operator else ()
    shell = [_madkv(), "shell", *tls_options, "--managers", cluster.address]
    say("\n".join([*table(current.statuses, pids), *current.remarks, f"clients: {shlex.join(shell)}"]))
    for node, page in cluster.shape.pages().items():
        say(f"{'pages' if node == cluster.shape.nodes()[0] else ''.ljust(5)}  {str(node).ljust(6)}{page}")
    return 1 if current.ailments else 0


def _madkv() -> str:
    """Return the command for this installation's `madkv`: its name if it is on the PATH, otherwise its path."""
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
