"""The options of `madkv cluster` and `madkv certificates`. The recipe `tls::make` shares the latter."""

import argparse
import re
from collections.abc import Mapping
from pathlib import Path

from madkv.limits import REPLICAS_MAX
from madkv.tls import CA_DAYS, DAYS, PROGRAM_DAYS

PARTITIONS_DEFAULT, REPLICAS_DEFAULT, MANAGERS_DEFAULT = 2, 3, 3
"""The default size of a new cluster."""

_WHOLE = re.compile(r"[+-]?[0-9]{1,18}")

COMMANDS = {
    "up": "start a cluster on free ports, or restart its stopped nodes, and wait until it serves",
    "status": "show the state of every node, and any problems",
    "kill-node": "kill a node (SIGKILL)",
    "start-node": "start a node again, and wait until it has caught up",
    "replace-disk": "retire the disk of a node, and wait until the node has caught up on an empty one",
    "rolling-restart": "restart the nodes one at a time, without a failed call",
    "down": "stop all nodes, and remove the cluster's files",
}


def whole(text: str) -> int:
    """Parse a decimal integer. `int` would also accept `1_0` and non-ASCII digits."""
    if not _WHOLE.fullmatch(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not an integer")
    return int(text)


def add_cluster(parser: argparse.ArgumentParser, root: Path) -> Mapping[str, argparse.ArgumentParser]:
    """Add the subcommands of `madkv cluster`, with `root` as the default directory. Return their parsers."""
    commands = parser.add_subparsers(dest="action", required=True, metavar="COMMAND")
    for name, what in COMMANDS.items():
        each = commands.add_parser(name, help=what, description=f"{what[0].upper()}{what[1:]}.")
        if name in ("kill-node", "start-node", "replace-disk"):
            each.add_argument("node", metavar="NODE", help="m.0 for manager 0, s1.2 for replica 2 of partition 1")
        each.add_argument(
            "--root", type=_directory, default=root, metavar="DIR", help="the cluster's directory; default: %(default)s"
        )
        if name == "up":
            for size, what in (
                ("partitions", f"number of partitions; default: {PARTITIONS_DEFAULT}"),
                (
                    "rf",
                    f"replicas per partition, or 0 for unreplicated nodes m, s0, s1, …; default: {REPLICAS_DEFAULT}",
                ),
                ("managers", f"number of managers, odd and at most {REPLICAS_MAX}; default: {MANAGERS_DEFAULT}"),
            ):
                each.add_argument(f"--{size}", type=whole, metavar="N", help=what)
            _add_switch(each, "tls", "issue certificates, and use TLS on all connections")
            _add_switch(each, "http", "give each node a status page")
        elif name == "down":
            _add_switch(each, "keep", "keep the files")
    return commands.choices


def add_certificates(parser: argparse.ArgumentParser, directory: Path) -> None:
    """Add the options for new certificates, except those that name the nodes."""
    what = "the directory to create for the certificates; default: %(default)s"
    parser.add_argument("--dir", type=_directory, default=directory, metavar="DIR", help=what)
    what = "the clients' names, separated by commas; '' for none; default: %(default)s"
    parser.add_argument("--clients", default="client", metavar="NAMES", help=what)
    what = f"days for which the certificates are valid; default: {PROGRAM_DAYS} for programs, {DAYS} for the others"
    parser.add_argument("--days", type=_days, metavar="N", help=what)
    what = "a directory whose CA issues the certificates; default: a new CA"
    parser.add_argument("--ca", type=_directory, metavar="DIR", help=what)


def add_nodes(parser: argparse.ArgumentParser, server: str) -> None:
    """Add the options that select the nodes to issue certificates for. The default is a single `server`."""
    either = parser.add_mutually_exclusive_group()
    either.add_argument("--server", default=server, metavar="HOST:PORT", help="a single server; default: %(default)s")
    either.add_argument("--managers", metavar="A,B,C", help="a cluster: HOST:PORT of each manager")
    for name, what in (
        ("manager-p2ps", "the peer address of each manager, for the other managers; default: as in --managers"),
        ("servers", "HOST:PORT of each server, in the same order as for the managers"),
        ("server-p2ps", "the peer address of each server, for the other replicas; default: as in --servers"),
    ):
        parser.add_argument(f"--{name}", metavar="A,B,C", help=what)
    parser.add_argument(
        "--server-rf", default="3", metavar="N", help="replicas of each partition; default: %(default)s"
    )


def _add_switch(parser: argparse.ArgumentParser, name: str, what: str) -> None:
    """Add a flag that accepts both `--name` and `--name=yes|no`."""
    parser.add_argument(
        f"--{name}", nargs="?", const="yes", choices=("yes", "no"), metavar="yes|no", help=f"{what}; default: no"
    )


def _days(text: str) -> int:
    days = whole(text)
    if not 1 <= days <= CA_DAYS:
        raise argparse.ArgumentTypeError(f"must be 1 to {CA_DAYS}, not {days}")
    return days


def _directory(text: str) -> Path:
    if not text.strip():
        raise argparse.ArgumentTypeError("a directory is needed")
    return Path(text)
