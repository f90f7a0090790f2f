"""The subcommands that use a store as a client: `shell`, `client`, `lock` and `watch`."""

import argparse

from madkv.cli.options import Commands, add_command, add_store


def add_commands(commands: Commands) -> None:
    """Declare the subcommands of this module."""
    for add in (_shell, _client, _lock, _watch):
        add(commands)


def _shell(commands: Commands) -> None:
    command = add_command(
        commands,
        "shell",
        "shell.prompt:run_shell server managers",
        "open an interactive prompt with history, help and completion",
        "With piped input, it stops at the first line that fails. `help` at the prompt shows its commands.",
        "0 done; 1 a line of piped input failed; 2 the shell cannot run",
    )
    _add_positional_store(command)


def _client(commands: Commands) -> None:
    summary = "the line interface: PUT, SWAP, GET, DELETE, SCAN and STOP on stdin, results on stdout"
    statuses = (
        "0 STOP, or the end of the input; 1 stdout was closed, or the address belongs to a node that it cannot use; "
        "3 the outcome of a write is unknown; 4 the input is UTF-16 or UTF-32, or with --exit-on-error a line was "
        "rejected"
    )
    handler = "cli.client_commands:run_line_client"
    command = add_command(
        commands, "client", handler, summary, "It waits for the store without a time limit.", statuses
    )
    _add_positional_store(command)
    command.add_argument("-e", "--exit-on-error", action="store_true", help="exit with 4 at the first rejected line")


def run_line_client(options: argparse.Namespace) -> int:
    """Run `madkv client`."""
    from madkv.client.__main__ import main

    where = ["--server", options.server] if options.managers is None else ["--managers", options.managers]
    return main(["--exit-on-error", *where] if options.exit_on_error else where)


def _lock(commands: Commands) -> None:
    command = add_command(
        commands,
        "lock",
        "shell.lock:run_with_lock name words server managers seconds wait",
        "run a command while holding a lock",
        "The lock is released when the command exits. If the lock is about to be lost, or a process of `madkv lock` is "
        "killed, the command and all its descendants receive SIGTERM, and SIGKILL before another client can acquire "
        "the lock. Processes of other users survive, as do some daemons on systems other than Linux. "
        "$MADKV_LOCK_TOKEN contains the fencing token, which increases with each new holder.",
        "that of the command; 124 another client held the lock for --wait seconds; 125 the store did not respond for "
        "--wait seconds, the lock was lost, or an error occurred; 126 or 127 the command cannot be run",
    )
    command.set_defaults(advice_on=lambda words: "; write -- before COMMAND")
    command.add_argument("name", metavar="NAME", help="the lock, which is a key of the store")
    command.add_argument("words", nargs="+", metavar="COMMAND", help="the command with its arguments")
    command.usage = "%(prog)s NAME [--seconds N] [--wait N] [--address HOST:PORT] [--dir DIR] -- COMMAND ..."
    command.add_argument(
        "--seconds", type=float, default=10.0, metavar="N", help="the lock's TTL, from 1 second to a day; default: 10"
    )
    command.add_argument(
        "--wait", type=float, metavar="N", help="seconds to wait for the lock and the store; default: no limit"
    )
    add_store(command)


def _watch(commands: Commands) -> None:
    command = add_command(
        commands,
        "watch",
        "shell.watch:watch prefix server managers after json idle_positions",
        "print all pairs, and then each change as it happens",
        "Each line is PUT KEY VALUE or DELETE KEY, with escapes as in `madkv shell`. A word that is empty, or has a "
        "space or a quote, is in double quotes. A START line invalidates all earlier lines and is followed by all "
        "pairs. It appears first, and after missed changes.",
        "1 stdout was closed; 2 an error occurred; 130 interrupted by Ctrl-C",
    )
    command.add_argument("prefix", nargs="?", default="", metavar="PREFIX", help="only keys with this prefix")
    command.add_argument(
        "--json",
        action="store_true",
        help="print JSON Lines with each change's type, key, value, version and position, and whether it is a repeat",
    )
    command.add_argument(
        "--idle-positions",
        action="store_true",
        help="like --json, and also print the position as it advances while no key with the prefix changes",
    )
    command.add_argument("--after", metavar="POSITION", help="go on after this position, which --json has printed")
    add_store(command)


def _add_positional_store(command: argparse.ArgumentParser) -> None:
    add_store(command)
    command.add_argument(
        "server", nargs="?", default=argparse.SUPPRESS, metavar="HOST:PORT", help="the same as --address"
    )
