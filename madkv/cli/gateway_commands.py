"""The subcommand `gateway`."""

from pathlib import Path

from madkv.cli.options import Commands, add_command, add_logging, add_store
from madkv.gateway.limits import TIMEOUT_SECONDS


def add_commands(commands: Commands) -> None:
    """Declare the subcommands of this module."""
    command = add_command(
        commands,
        "gateway",
        "gateway.service:run",
        "serve Redis clients from a store, until Ctrl-C",
        "Run it beside the program that uses it, with that program's certificate. It waits for a store that is not up "
        "yet. For Lua scripts, install MadKV with its extra `gateway`.",
        "0 stopped by a signal; 1 failed to start, with the reason on stderr",
    )
    command.add_argument(
        "--prefix",
        action="append",
        required=True,
        metavar="PREFIX",
        help="what precedes each Redis key in the store, and so what FLUSHDB deletes; repeat it for more databases",
    )
    command.add_argument(
        "--listen",
        default="127.0.0.1:6379",
        metavar="[HOST:]PORT|PATH",
        help="where Redis clients connect: a port, or the path of a Unix socket; default: %(default)s",
    )
    command.add_argument(
        "--password-file",
        type=Path,
        metavar="FILE",
        help="the password that clients must send with AUTH; a port needs one unless it is on loopback and the store "
        "has no TLS",
    )
    command.add_argument("--listen-cert", type=Path, metavar="FILE", help="PEM certificate for TLS with Redis clients")
    command.add_argument("--listen-key", type=Path, metavar="FILE", help="PEM file with that certificate's private key")
    command.add_argument(
        "--insecure", action="store_true", help="accept Redis clients at a non-loopback address without TLS"
    )
    add_store(command)
    command.add_argument(
        "--timeout",
        type=float,
        default=TIMEOUT_SECONDS,
        metavar="SECONDS",
        help="how long a command waits for the store; keep it below your Redis clients' timeout; default: %(default)s",
    )
    add_logging(command, "the minimum level logged on stderr; default: warn")
    command.add_argument(
        "--http",
        metavar="[HOST:]PORT",
        help="where to serve metrics and probes; needs MadKV installed with the extra `http`",
    )
