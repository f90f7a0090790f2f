"""The `cluster::…` recipes: `madkv cluster` on `./backer.cluster`, with recipe-style options."""

import os
from collections.abc import Sequence

from madkv.errors import MadKVError
from madkv.status.survey import survey_cluster
from madkv.system.console import fail
from madkv.tls import tls_files
from madkv.trial_cluster.commands import report, run
from madkv.trial_cluster.options import add_cluster
from tools.common.checkout import ROOT
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared
from tools.recipes import certificates


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command, and return its exit status."""
    parser = Parser(prog="./justw cluster", description=__doc__)
    commands = add_cluster(parser, ROOT / "backer.cluster")
    for name, command in commands.items():
        command.prog = f"./justw cluster::{name}"
    commands["status"].add_argument("--managers", help="all manager addresses of a manually started cluster")
    add_shared(commands["status"], "tls")
    options, unknown = parser.parse_known_args(argv)
    if unknown:
        commands[options.action].error(f"unrecognized arguments: {' '.join(unknown)}")
    if options.action == "up" and certificates.tls_enabled(options):
        options.tls = "yes"
    if options.action == "status" and options.managers is not None:
        try:
            certificates.use_tls(options)
            files = tls_files(None, None, None, os.environ)
            return report(survey_cluster(options.managers), None, options.managers, files)
        except MadKVError as error:
            return fail("cluster", error, 1)
    return run(options)


if __name__ == "__main__":
    run_tool("madkv cluster", main)
