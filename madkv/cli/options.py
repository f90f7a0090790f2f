"""Helpers for declaring subcommands and their shared options."""

import argparse

from madkv.client.certificates import PLACES
from madkv.errors import MadKVError
from madkv.model.addresses import ADDRESS_VARIABLE, DEFAULT_ADDRESS, DEFAULT_PORT, parse_store_addresses, show_address
from madkv.tls import OPTIONS, VARIABLES

TYPE_CHECKING = False
if TYPE_CHECKING:  # `madkv get` starts faster without these imports
    from pathlib import Path
    from typing import Any

_ADDRESS_DEFAULT = (
    f"a lone HOST means port {DEFAULT_PORT}; "
    f"default: ${ADDRESS_VARIABLE}, else the store on this machine, else {DEFAULT_ADDRESS}"
)


class Default(str):
    """Marks a string as an option's default, to distinguish it from the same value passed explicitly."""


type Commands = argparse._SubParsersAction[argparse.ArgumentParser]


def add_command(
    commands: Commands, name: str, handler: str, summary: str, details: str = "", statuses: str = ""
) -> argparse.ArgumentParser:
    """Declare a subcommand.

    `handler` is `module:function` within `madkv`, followed by the names of the options to pass as arguments. If no
    options are listed, the function receives the whole namespace. `statuses` documents the exit statuses.

    With `set_defaults`, a command can add two hooks. `check_options(options)` checks those that depend on each other,
    and may choose another handler. `advice_on(words)` returns an addition to the error about unrecognised words.
    """
    command = commands.add_parser(
        name,
        help=summary,
        description=f"{summary[0].upper()}{summary[1:]}. {details}".rstrip(),
        epilog=f"Exit status: {statuses}." if statuses else None,
    )
    # With `parser`, a usage error shows this command's usage, not `madkv`'s.
    command.set_defaults(handler=handler, summary=summary, parser=command)
    command.set_defaults(check_options=lambda options: None, advice_on=lambda words: "")
    return command


class StoreOnce(argparse.Action):
    """Refuses an option that is repeated with another value, where argparse would let the last one count."""

    def __call__(self, parser: Any, options: argparse.Namespace, values: Any, name: str | None = None) -> None:
        given = vars(options).setdefault("given_options", set())
        if self.dest in given and getattr(options, self.dest) != values:
            raise argparse.ArgumentError(self, "is given with two values: give one, or run the command once for each")
        given.add(self.dest)
        setattr(options, self.dest, values)


class _StoreAddresses(StoreOnce):
    """Also records the option's spelling: unlike `--address`, `--managers` refuses a server."""

    def __call__(self, parser: Any, options: argparse.Namespace, values: Any, name: str | None = None) -> None:
        super().__call__(parser, options, values, name)
        options.may_be_server = name == "--address"


def add_managers(command: argparse.ArgumentParser, note: str = "") -> None:
    """Add `--address` and `--dir` to an operator command. `note` is inserted into the help text of `--address`."""
    command.add_argument(
        "--address",
        "--managers",
        action=_StoreAddresses,
        dest="managers",
        type=_normalise,
        default=Default(DEFAULT_ADDRESS),
        metavar="A,B,C",
        help=f"HOST:PORT of machines or managers{note}; {_ADDRESS_DEFAULT}",
    )
    command.set_defaults(may_be_server=True)
    _add_directory(command)


def add_store(command: argparse.ArgumentParser) -> None:
    """Add `--address` and `--dir` to a command that can also call a server without managers."""
    command.add_argument(
        "--address",
        "--server",
        dest="server",
        metavar="HOST:PORT",
        help=f"a server, or any machines or managers of a store, separated by commas; {_ADDRESS_DEFAULT}",
    )
    command.add_argument("--managers", metavar="A,B,C", help="like --address, but only for a store that has managers")
    _add_directory(command)


def _add_directory(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--dir",
        type=named_path,
        metavar="DIR",
        help="the data directory of `madkv start` on this machine, for the store's address and certificate; default: "
        f"any of {', '.join(PLACES)}",
    )


def _named(text: str) -> str:
    if not text:  # most likely an unset variable. It must not mean the current directory, or no TLS.
        raise argparse.ArgumentTypeError("the path is empty")
    return text


def named_path(text: str) -> Path:
    """Convert an argument that names a file or a directory."""
    from pathlib import Path

    return Path(_named(text))


def add_tls(command: argparse.ArgumentParser, *, is_operator: bool) -> None:
    """Add `--tls-ca`, `--tls-cert` and `--tls-key`."""
    certificate = "your operator certificate" if is_operator else "your certificate"
    contents = "the trusted CA", certificate, "the certificate's private key"
    for option, variable, what in zip(OPTIONS, VARIABLES, contents, strict=True):
        described = f"PEM file with {what}; default: ${variable}"
        command.add_argument(f"--{option}", type=_named, metavar="FILE", help=described)


def add_logging(command: argparse.ArgumentParser, level_help: str) -> None:
    """Add `--log-level` and `--log-format`."""
    command.add_argument("--log-level", choices=("debug", "info", "warn", "error", "critical"), help=level_help)
    command.add_argument(
        "--log-format", choices=("text", "json"), default="text", help="the log's format; default: %(default)s"
    )


def _normalise(addresses: str) -> str:
    """Rewrite a list to HOST:PORT,HOST:PORT. An invalid list is returned unchanged, for the command to report."""
    if isinstance(addresses, Default):
        return addresses
    try:
        return ",".join(map(show_address, parse_store_addresses(addresses)))
    except MadKVError:
        return addresses
