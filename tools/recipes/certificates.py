"""The `tls::make` recipe, which runs `madkv certificates` for a project's nodes, and TLS setup for other recipes."""

import argparse
import os
from collections.abc import Sequence
from pathlib import Path

from madkv.errors import MadKVError
from madkv.pki.authority import CA, DIRECTORY, VARIABLE, CertificatesError, environment, issue_all
from madkv.system.console import fail, say
from madkv.tls import VARIABLES
from madkv.trial_cluster.options import add_certificates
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
"""Each project's node address options and their defaults."""


def tls_enabled(options: argparse.Namespace) -> bool:
    """Return whether a tool should use TLS, according to its `tls` option or else the environment."""
    return bool(options.tls == "yes" or (options.tls is None and any(map(os.environ.get, (VARIABLE, *VARIABLES)))))


def use_tls(options: argparse.Namespace) -> None:
    """If TLS is enabled, point this tool and the clients that it starts at the checkout's certificates.

    Certificates already set in the environment take precedence. Raises CertificatesError if there are none.
    """
    if not tls_enabled(options):
        return
    directory = Path(os.environ.get(VARIABLE) or ROOT / DIRECTORY)
    # Variables that a recipe derived from the directory do not count as a user override.
    if os.environ.get(VARIABLES[0]) == str(directory / f"{CA}.pem") or not any(map(os.environ.get, VARIABLES)):
        os.environ.update(environment(require_directory(directory)))


def require_directory(directory: Path) -> Path:
    """Return the certificate directory. Raises CertificatesError, with a remedy, if it does not exist."""
    if not directory.is_dir():
        raise CertificatesError(
            f"there are no certificates in {directory}; `./justw tls::make p1`, or p2 or p3, creates them"
        )
    return directory


def parse_options(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line, exiting with a message if it is invalid."""
    parser = Parser(prog="./justw tls::make", description=__doc__)
    projects = parser.add_subparsers(dest="project", required=True)
    for project, named in ADDRESSES.items():
        each = projects.add_parser(project, help=f"for the nodes that {project}::service starts")
        each.set_defaults(managers=None, servers=None, server_rf="0")
        for name, default in named.items():
            each.add_argument(
                f"--{name}", default=default, help="same as for the service recipe (default: %(default)s)"
            )
        add_certificates(each, ROOT / DIRECTORY)
    options = parser.parse_args(argv)
    if options.project == "p2":
        options.managers = options.manager
    return options


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit status."""
    options = parse_options(argv)
    try:
        say(issue_all(options))
    except (MadKVError, OSError) as error:
        return fail("certificates", error, 1)
    return 0


if __name__ == "__main__":
    run_tool("madkv certificates", main)
