"""The recipe `tls::make`: `madkv certificates` for the nodes of a project; and which certificates other recipes use."""

import argparse
import os
from collections.abc import Sequence
from pathlib import Path

from madkv.local.options import add_certificates
from madkv.pki.authority import CA, DIRECTORY, VARIABLE, CertificatesError, environment, run
from madkv.tls import VARIABLES
from tools.common.checkout import ROOT
from tools.common.entry_point import run_tool
from tools.common.options import Parser


def _ports(first: int, count: int) -> str:
    return ",".join(f"127.0.0.1:{port}" for port in range(first, first + count))


ADDRESSES = {
    "p1": {"server": _ports(3777, 1)},
    "p2": {"manager": _ports(3666, 1), "servers": _ports(3777, 3)},
    "p3": {
        "managers": _ports(3666, 3),
        "manager-p2ps": _ports(3606, 3),
        "server-rf": "3",
        "servers": _ports(3777, 6),
        "server-p2ps": _ports(3707, 6),
    },
}
"""The options for the addresses of each project's nodes, and their defaults."""


def tls_enabled(options: argparse.Namespace) -> bool:
    """Return whether a tool uses TLS: by its option, or else by the environment."""
    return bool(options.tls == "yes" or (options.tls is None and any(map(os.environ.get, (VARIABLE, *VARIABLES)))))


def use_tls(options: argparse.Namespace) -> None:
    """Make a tool and the clients that it starts use the certificates of this checkout.

    Certificates that the environment already names come first. Raises CertificatesError if there are none.
    """
    if not tls_enabled(options):
        return
    directory = Path(os.environ.get(VARIABLE) or ROOT / DIRECTORY)
    # Variables that a recipe derived from the directory are not the user's choice.
    if os.environ.get(VARIABLES[0]) == str(directory / f"{CA}.pem") or not any(map(os.environ.get, VARIABLES)):
        os.environ.update(environment(require_directory(directory)))


def require_directory(directory: Path) -> Path:
    """Return a directory of certificates. Raises CertificatesError, which says what to do, if it does not exist."""
    if not directory.is_dir():
        raise CertificatesError(
            f"there are no certificates in {directory}; `./justw tls::make p1`, or p2 or p3, makes them"
        )
    return directory


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line; exit with a message if it is wrong."""
    parser = Parser(prog="./justw tls::make", description=__doc__)
    projects = parser.add_subparsers(dest="project", required=True)
    for project, named in ADDRESSES.items():
        each = projects.add_parser(project, help=f"of a service as {project}::service starts it")
        each.set_defaults(managers=None, servers=None, server_rf="0")
        for name, default in named.items():
            each.add_argument(f"--{name}", default=default, help="as the recipe takes it (default: %(default)s)")
        add_certificates(each, ROOT / DIRECTORY)
    options = parser.parse_args(argv)
    if options.project == "p2":
        options.managers = options.manager
    return options


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit status."""
    return run(parse_options(argv))


if __name__ == "__main__":
    run_tool("madkv certificates", main)
