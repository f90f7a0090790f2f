"""The `madkv` command: a store, a shell, the line interface for programs, and commands for operators."""

import argparse
import gc
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path

from madkv import __version__
from madkv.addresses import Address, parse_address, parse_addresses, show_address
from madkv.client.certificates import default_tls_files
from madkv.errors import MadKVError
from madkv.local.options import add_certificates, add_cluster, add_nodes
from madkv.tls import OPTIONS, VARIABLES, tls_files

DEFAULT_SERVER = "127.0.0.1:3777"
STORE_DIRECTORY, CLUSTER_DIRECTORY, CERTIFICATES_DIRECTORY = Path("madkv-data"), Path("madkv-cluster"), Path("tls")
WITHOUT_TLS = ("check", "cluster", "certificates", "invite")
"""Commands that call no node, or only those of a cluster whose certificates they know."""
CLIENTS = ("shell", "client", "lock", "watch")
"""Commands that take a single server or the managers of a cluster."""
FOR_OPERATORS = ("replace-disk", "remove", "move", "backup", "transfer-leader", "finish-upgrade")

PROGRAMS = {
    "start": ("machine.start", "run", ""),
    "shell": ("shell.prompt", "run_shell", "server managers"),
    "lock": ("shell.lock", "run_with_lock", "name words server managers seconds wait"),
    "watch": ("shell.prompt", "watch", "prefix server managers"),
    "replace-disk": ("operate.admin", "replace_disk", "node managers"),
    "remove": ("operate.remove", "remove", "address managers"),
    "move": ("operate.admin", "move", "nodes managers"),
    "transfer-leader": ("operate.admin", "transfer_leader", "node group managers"),
    "finish-upgrade": ("operate.admin", "finish_upgrade", "managers"),
    "status": ("operate.status", "status", "managers json"),
    "backup": ("operate.backup", "backup", "file managers force"),
    "restore": ("operate.restore", "restore", "file managers resume"),
    "check": ("operate.check", "check", "path json"),
    "cluster": ("local.commands", "run", ""),
    "certificates": ("pki.authority", "run", ""),
    "invite": ("pki.invitations", "run", ""),
}
"""The module and the function that run a command, and the options that it takes: all of them if none is named."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one subcommand. Return the exit status."""
    options, unknown = _parser().parse_known_args(argv)
    parser: argparse.ArgumentParser = options.parser
    if unknown:
        advice = "; write -- before COMMAND" if options.command == "lock" else ""
        parser.error(f"unrecognized arguments: {' '.join(unknown)}{advice}")
    for option, variable in zip(OPTIONS, VARIABLES, strict=True):
        if path := getattr(options, option.replace("-", "_"), None):
            os.environ[variable] = path
    if options.command not in WITHOUT_TLS:
        try:
            tls_files(None, None, None, os.environ)
        except MadKVError as error:
            parser.error(str(error))
    if options.command in CLIENTS:
        if options.server is not None and options.managers is not None:
            parser.error("give either a server or the managers")
        if options.server is None and options.managers is None:
            options.server = DEFAULT_SERVER
    if getattr(options, "secret", None) and not options.join:
        parser.error("--secret goes with --join: copy the whole line of `madkv invite`")
    if options.command not in (*WITHOUT_TLS, "start"):
        files = default_tls_files(getattr(options, "server", None), options.managers)
        if files is not None:  # for everything that this command calls or starts
            os.environ |= dict(zip(VARIABLES, (files.ca, files.certificate, files.key), strict=True))
    try:
        return _run(options)
    except KeyboardInterrupt:  # also during the imports, or while the client closes its session
        return 130


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="madkv", description="MadKV, a linearizable key-value store, with its clients and tools."
    )
    parser.add_argument("--version", action="version", version=f"MadKV {__version__}")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")

    def add(name: str, what: str, more: str = "", epilog: str | None = None) -> argparse.ArgumentParser:
        return commands.add_parser(name, help=what, description=f"{what[0].upper()}{what[1:]}.{more}", epilog=epilog)

    def add_managers(command: argparse.ArgumentParser, which: str = "") -> None:
        command.add_argument(
            "--managers",
            default=DEFAULT_SERVER,
            type=_tidy,
            metavar="A,B,C",
            help=f"HOST:PORT of each manager{which}; default: %(default)s",
        )

    def add_store(command: argparse.ArgumentParser) -> None:
        command.add_argument("--server", metavar="HOST:PORT", help=f"a single server; default: {DEFAULT_SERVER}")
        command.add_argument("--managers", metavar="A,B,C", help="a cluster, by the HOST:PORT of each manager")

    def add_secret(command: argparse.ArgumentParser) -> None:
        command.add_argument("--secret", metavar="SECRET", help="from `madkv invite` on the machine of --join")

    command = add(
        "start",
        "run a durable store on this machine, until Ctrl-C",
        " An empty directory gets a new store. Later starts continue with its data.",
        "Exit status: 0 a signal has ended it; 1 it cannot run or go on, and one line says why; 3 the machine was "
        "removed from its store.",
    )
    command.add_argument(
        "address",
        nargs="?",
        type=_own_address,
        metavar="[HOST:]PORT",
        help=f"the address that programs use; default: that of the last start, at first {DEFAULT_SERVER}",
    )
    command.add_argument(
        "--dir", type=Path, default=STORE_DIRECTORY, metavar="DIR", help="where the data is; default: %(default)s"
    )
    command.add_argument("--new", action="store_true", help="begin an empty store also for programs on other machines")
    command.add_argument("--join", metavar="HOST:PORT", help="join the store of this machine, with an empty directory")
    add_secret(command)
    either = command.add_mutually_exclusive_group()
    either.add_argument(
        "--insecure",
        action="store_true",
        help="no TLS: everyone who can reach the address can read and change all data",
    )
    either.add_argument("--secure", action="store_true", help="TLS also at an address that only this machine can reach")
    command.add_argument(
        "--prepare", action="store_true", help="end when the store is ready, to be started as a service"
    )
    command.add_argument(
        "--alone", action="store_true", help="all other machines are lost: go on as a new store, with the copy here"
    )
    command.add_argument("--http", metavar="[HOST:]PORT", help="where to serve metrics, probes and a status page")
    for name, what in (
        ("shell", "an interactive prompt with history, help and completion"),
        ("client", "the line interface: PUT, SWAP, GET, DELETE, SCAN and STOP on stdin, answers on stdout"),
    ):
        command = add(name, what)
        add_store(command)
        command.add_argument(
            "server", nargs="?", default=argparse.SUPPRESS, metavar="HOST:PORT", help="the same as --server HOST:PORT"
        )
        if name == "client":
            command.add_argument(
                "-e", "--exit-on-error", action="store_true", help="exit with 4 at the first refused line"
            )
    command = add(
        "lock",
        "run a command while no other client holds the same lock",
        " The lock ends with the command. If the lock is about to be lost, or a process of `madkv lock` is killed, the "
        "command and all processes that it has started get SIGTERM, and SIGKILL before another client can get the "
        "lock. Processes of other users run on, and on systems other than Linux also some daemons. $MADKV_LOCK_TOKEN "
        "contains a number that is higher for each new holder.",
        "Exit status: that of the command; 124 another client held the lock for --wait seconds; 125 the store did not "
        "answer for --wait seconds, the lock was lost, or an error occurred; 126 or 127 the command cannot be run.",
    )
    command.add_argument("name", metavar="NAME", help="the lock, which is a key of the store")
    command.add_argument("words", nargs="+", metavar="COMMAND", help="the command with its arguments")
    command.usage = "%(prog)s NAME [--seconds N] [--wait N] [--server HOST:PORT | --managers A,B,C] -- COMMAND ..."
    command.add_argument("--seconds", type=float, default=10.0, metavar="N", help="life of the lock; default: 10")
    command.add_argument(
        "--wait", type=float, metavar="N", help="how long to wait for the lock and the store; default: for ever"
    )
    add_store(command)
    command = add(
        "watch",
        "print all pairs, and then each change as it happens",
        " A line is PUT KEY VALUE or DELETE KEY, with quotes and escapes as in `madkv shell`. After a line START all "
        "pairs are printed again, and the lines before it are void: at the beginning, and when changes were missed.",
        "Exit status: 1 the output has no reader any more; 2 an error occurred; 130 ended by Ctrl-C.",
    )
    command.add_argument("prefix", nargs="?", default="", metavar="PREFIX", help="only keys that begin with this")
    add_store(command)
    command = add(
        "replace-disk",
        "give up the lost disk of a node, so that the node can start again with an empty one",
        " A majority of the managers must answer, and all that answer must belong to one cluster.",
        "Exit status: 0 the disk is given up; 1 nothing was changed, and one line says why; 2 the outcome is unknown.",
    )
    command.add_argument("node", metavar="NODE", help="s0.1 for replica 1 of partition 0, m.1 for manager 1")
    add_managers(command)
    command = add(
        "remove",
        "remove a machine from a store, because it is lost or not needed",
        " The other machines go on, and must have all data. If the machine runs, it ends with status 3.",
        "Exit status: 0 the machine is removed; 1 nothing was changed, and one line says why; 2 no manager answers, or "
        "an argument is wrong.",
    )
    command.add_argument("address", metavar="HOST:PORT", help="the address of the machine, as `madkv status` shows it")
    add_managers(command, "; any machine of the store will do")
    command = add(
        "move",
        "tell the cluster the new address of a server or a manager, for clients",
        " The node must already answer at the new address. Clients go on without a restart. Name all nodes that have "
        "moved in one command if they have exchanged addresses.",
        "Exit status: 0 clients find the nodes at the new addresses; 1 nothing was changed, and one line says why; "
        "2 no manager answers, the managers belong to several clusters, or an argument is wrong.",
    )
    command.add_argument(
        "nodes",
        nargs="+",
        metavar="NODE=HOST:PORT",
        help="s0.1=192.0.2.5:3777 for replica 1 of partition 0, m.1=… for manager 1",
    )
    add_managers(command, ", at their current addresses")
    command = add(
        "status",
        "show the state of every node of a cluster, the keys of each partition, and any problems",
        " It asks the managers, and the servers that they know.",
        "Exit status: 0 the cluster is healthy; 1 there are problems, each on a line that begins with `unwell:`; "
        "2 no manager answers, or the addresses are not all the managers of one cluster.",
    )
    add_managers(command, ", all of them")
    command.add_argument("--json", action="store_true", help="print one JSON object")
    command = add(
        "backup",
        "write all pairs of a running cluster to a file, as of one point in time",
        " The file contains every write that was acknowledged before the backup began. "
        "`madkv check FILE` verifies it, and `madkv restore FILE` writes it to an empty cluster.",
        "Exit status: 0 written; 1 not written, and one line says why; 2 no manager answers, or the managers belong to "
        "several clusters.",
    )
    command.add_argument("file", type=Path, metavar="FILE", help="the file to write; it appears when it is complete")
    add_managers(command)
    command.add_argument("--force", action="store_true", help="replace an existing file")
    command = add(
        "restore",
        "write all pairs of a backup to a running, empty cluster, which may have other partitions",
        " The whole file is verified first.",
        "Exit status: 0 restored; 1 incomplete; 2 nothing was changed, and one line says why.",
    )
    command.add_argument("file", type=Path, metavar="FILE", help="a file that `madkv backup` wrote")
    add_managers(command)
    command.add_argument("--resume", action="store_true", help="continue an interrupted restore of the same file")
    command = add(
        "check",
        "verify a backup, or the directory of a stopped server or manager, without changing it",
        " It reads every current record.",
        "Exit status: 0 sound; 1 damaged, with a line for each kind of damage; 2 not checked, because it is neither a "
        "backup nor a node's directory, or a running process uses it.",
    )
    command.add_argument("path", type=Path, metavar="PATH", help="a backup, a store's --dir, or a node's --backer")
    command.add_argument("--json", action="store_true", help="print one JSON object")
    command = add(
        "transfer-leader",
        "make another replica the leader of its group, and wait until it leads",
        " No call fails; writes wait for some milliseconds.",
        "Exit status: 0 the replica leads; 1 it does not, and one line says why; 2 no manager answers, the managers "
        "belong to several clusters, or NODE is not a node.",
    )
    command.add_argument("node", metavar="NODE", help="s0.1 or m.1; with --group, its number alone")
    command.add_argument("--group", metavar="G", help="m, s0, s1 and so on; default: the group of NODE")
    add_managers(command)
    command = add(
        "finish-upgrade",
        "raise the format level of a cluster after all its nodes were upgraded, so that new features can be used",
        " From then on, no node can go back to an older version. Running it twice does no harm.",
        "Exit status: 0 all groups have the newest level; 1 they do not, and one line says why; 2 no manager answers, "
        "or the addresses are not all the managers of one cluster.",
    )
    add_managers(command, ", all of them")
    command = add(
        "cluster",
        "run a cluster on this machine, in the background",
        " Each node is a process, and keeps its files in the cluster's directory.",
        "Exit status: 0 done; 1 failed, and one line says why, or `status` has found problems.",
    )
    for each in add_cluster(command, CLUSTER_DIRECTORY).values():
        each.set_defaults(parser=each)
    command = add(
        "certificates",
        "make a CA, and certificates for the nodes and clients of a cluster",
        " By default, for a single server on this machine.",
    )
    add_nodes(command, DEFAULT_SERVER)
    add_certificates(command, CERTIFICATES_DIRECTORY)
    command.add_argument("--join", metavar="HOST:PORT", help="get one for a program from this machine of a store")
    add_secret(command)
    command = add(
        "invite",
        "let one machine or one program into the store of this machine",
        " The line that this prints is valid for an hour, and once.",
        "Exit status: 0 the line is printed; 1 it is not, and another line says why.",
    )
    command.add_argument("program", nargs="?", default="", metavar="PROGRAM", help="its name; default: a machine")
    command.add_argument("--dir", type=Path, metavar="DIR", help="the data of this machine, as for `madkv start`")
    for name, command in commands.choices.items():
        command.set_defaults(parser=command)  # a mistake shows the usage of the command, not that of `madkv`
        mine = "your certificate, which must be an operator's" if name in FOR_OPERATORS else "your certificate"
        for option, what in zip(OPTIONS, ("the trusted CA", mine, "its key"), strict=True):
            if name not in WITHOUT_TLS:
                help_text = f"PEM file with {what}; default: $MADKV_{option.replace('-', '_').upper()}, or no TLS"
                command.add_argument(f"--{option}", metavar="FILE", help=help_text)
    return parser


def _own_address(text: str) -> Address:
    """Read an address of this machine, which is a loopback one if there is only a port."""
    try:
        return parse_address(f"127.0.0.1:{text}" if text.isdigit() else text)
    except MadKVError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _tidy(addresses: str) -> str:
    """Return a list of addresses without spaces and a last comma. The command itself refuses one that is wrong."""
    try:
        return ",".join(map(show_address, parse_addresses(addresses)))
    except MadKVError:
        return addresses


def _run(options: argparse.Namespace) -> int:
    """Run the command. Import only its module."""
    if options.command == "client":
        from madkv.client.__main__ import main as run_line_client

        words = ["--exit-on-error"] if options.exit_on_error else []
        where = ["--server", options.server] if options.managers is None else ["--managers", options.managers]
        return run_line_client([*words, *where])
    is_invited = options.command == "certificates" and options.join
    module, function, names = ("local.accept", "run", "") if is_invited else PROGRAMS[options.command]
    arguments = [getattr(options, name) for name in names.split()] if names else [options]
    gc.disable()  # imports leave little garbage, and to look for it takes a tenth of their time
    work = getattr(import_module(f"madkv.{module}"), function)
    gc.enable()
    return int(work(*arguments))


if __name__ == "__main__":
    sys.exit(main())
