"""The subcommands for shell scripts: `put`, `get`, `delete`, `list`, `export` and `import`."""

import argparse
import os
from collections.abc import Sequence

from madkv.cli.options import Commands, add_command, add_store
from madkv.limits import KEY_BYTES_MAX, KEY_BYTES_MIN

NAMES = "put", "get", "delete", "list", "export", "import"
TIMEOUT_SECONDS = 10.0
_OPERAND = "\0"
"""Marks an argument that follows `--`. No real argument can contain it."""
_READ_STATUSES = "2 an argument or the request was refused, or the output failed; 3 the store is unreachable"
_WRITE_STATUSES = f"{_READ_STATUSES}, and nothing was written; 4 the write may have taken effect, at least in part"
_KEY = f"the key, of {KEY_BYTES_MIN} to {KEY_BYTES_MAX} bytes"
_DASHES = "Write -- before arguments that may start with a dash."


def add_commands(commands: Commands) -> None:
    """Declare the subcommands of this module."""
    for add in (_put, _get, _delete, _list, _export, _import):
        command = add(commands)
        command.allow_abbrev = False
        add_store(command)
        command.add_argument(
            "--timeout",
            type=float,
            default=TIMEOUT_SECONDS,
            metavar="N",
            help="seconds to wait for the store; 0 for no limit; default: %(default)g",
        )


def parse(parser: argparse.ArgumentParser, words: Sequence[str]) -> tuple[argparse.Namespace, list[str]]:
    """Like `parse_known_args`, without two faults of older Pythons: they drop an operand that is itself `--`, and miss
    an optional operand after an option. `madkv put` would then store stdin instead of its VALUE.
    """
    end = words.index("--") if "--" in words else len(words)
    options, unknown = parser.parse_known_args([*words[:end], *(_OPERAND + word for word in words[end + 1 :])])
    if options.command == "put" and options.value is None and unknown:
        rest = argparse.ArgumentParser(add_help=False)  # it tells options from operands such as -7 by the same rules
        rest.add_argument("value", type=_operand, nargs="?")
        options, unknown = rest.parse_known_args(unknown, options)
    return options, [word.removeprefix(_OPERAND) for word in unknown]


def _operand(word: str) -> bytes:
    return os.fsencode(word.removeprefix(_OPERAND))


def _put(commands: Commands) -> argparse.ArgumentParser:
    statuses = f"0 written; 1 the key exists, with --if-absent; {_WRITE_STATUSES}"
    command = add_command(commands, "put", "shell.keys:put", "set the value of a key", _DASHES, statuses)
    command.add_argument("key", type=_operand, metavar="KEY", help=_KEY)
    command.add_argument(
        "value", type=_operand, nargs="?", metavar="VALUE", help="the value; default: all of stdin, byte for byte"
    )
    command.add_argument("--seconds", type=float, metavar="N", help="delete the key after this TTL, in seconds")
    command.add_argument("--if-absent", action="store_true", help="leave an existing key unchanged")
    return command


def _get(commands: Commands) -> argparse.ArgumentParser:
    command = add_command(
        commands,
        "get",
        "shell.keys:get",
        "print the value of a key",
        f"It prints the exact bytes, except on a terminal, where it escapes them and adds a newline. {_DASHES}",
        f"0 printed; 1 the key does not exist; {_READ_STATUSES}",
    )
    command.add_argument("key", type=_operand, metavar="KEY", help=_KEY)
    return command


def _delete(commands: Commands) -> argparse.ArgumentParser:
    command = add_command(
        commands,
        "delete",
        "shell.keys:delete",
        "delete a key, or all keys with a prefix, and print how many existed",
        _DASHES,
        f"0 done, even if no key existed; {_WRITE_STATUSES}",
    )
    either = command.add_mutually_exclusive_group(required=True)
    either.add_argument("key", type=_operand, nargs="?", metavar="KEY", help=_KEY)
    either.add_argument(
        "--prefix", type=_operand, metavar="P", help="all keys that start with P, which must not be empty; not atomic"
    )
    either.add_argument("--all", action="store_true", help="all keys of the store; not atomic")
    return command


def _list(commands: Commands) -> argparse.ArgumentParser:
    command = add_command(
        commands,
        "list",
        "shell.keys:list_keys",
        "print keys in order, one per line",
        "Text with control characters, invalid UTF-8 or a leading double quote is escaped and put in double quotes.",
        f"0 done, even if there is no key; {_READ_STATUSES}",
    )
    _add_prefix(command)
    command.add_argument("--values", action="store_true", help="also print each value, after a tab")
    command.add_argument("--json", action="store_true", help="print JSON Lines with TTLs, as `madkv export` does")
    return command


def _export(commands: Commands) -> argparse.ArgumentParser:
    command = add_command(
        commands,
        "export",
        "operate.transfer:export_pairs",
        "print pairs and their TTLs as JSON Lines, all as of one moment",
        "Keys that are attached to a lease, such as locks, are left out.",
        f"0 exported; {_READ_STATUSES}",
    )
    _add_prefix(command)
    return command


def _import(commands: Commands) -> argparse.ArgumentParser:
    command = add_command(
        commands,
        "import",
        "operate.transfer:import_pairs",
        "write the pairs of a file, replacing existing values",
        'The file has lines such as {"key": "a", "value": "b", "seconds": 60}, or is one object such as {"a": "b"}. '
        "The whole file is validated first.",
        f"0 imported; {_WRITE_STATUSES}",
    )
    command.add_argument(
        "file", type=_operand, nargs="?", default="-", metavar="FILE", help="the file to read; default, or -: stdin"
    )
    return command


def _add_prefix(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "prefix", type=_operand, nargs="?", default="", metavar="PREFIX", help="only keys with this prefix"
    )
