"""Runs a node in the foreground, for recipes. This process becomes twistd.

There are three forms:

* `tools.recipes.node run NODE PLUGIN OPTIONS...`
* `tools.recipes.node p2 NODE MANAGER SERVERS BACKER_PREFIX OPTIONS...`
* `tools.recipes.node p3 NODE MANAGERS MANAGER_P2PS SERVER_RF SERVERS SERVER_P2PS BACKER_PREFIX OPTIONS...`

The options are passed to twistd's plugin, except for `http=` and `tls=`. `http=yes` uses a free port, which the log
names; the others are `http=no` and `http=[ADDR:]PORT`. This option may also follow NODE directly. With `tls=yes` as the
last option, or MADKV_TLS in the environment, the node gets its certificate from there. If the lists contradict each
other, the exit status is 1, with one line on stderr.
"""

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from madkv.errors import InvalidArgument
from madkv.local.cluster import twistd
from madkv.pki.authority import DIRECTORY, VARIABLE, CertificatesError, options_of
from madkv.topology import Topology
from tools.common.checkout import ROOT
from tools.common.entry_point import complain, run_tool
from tools.recipes.certificates import require_directory

WORDS = {"p2": 4, "p3": 7}
MANAGERS = {"p2": "127.0.0.1:3666", "p3": "127.0.0.1:3666,127.0.0.1:3667,127.0.0.1:3668"}
"""The recipes' defaults. They are used if an option follows NODE directly, in the place of the managers."""

USAGE = {
    "p2": "[m|s0|s1|... [MANAGER [SERVERS [BACKER_PREFIX]]]]",
    "p3": "[m.0|s0.0|s0.1|... [MANAGERS [MANAGER_P2PS [SERVER_RF [SERVERS [SERVER_P2PS [BACKER_PREFIX]]]]]]]",
}
HELP = """usage: ./justw {0}::service {1} [http=yes] [tls=yes] [OPTIONS]

Run one node in the foreground; Ctrl-C ends it. Lists have commas between their addresses, and are the same for all
nodes. http=yes shows the node on a page, whose address it logs. OPTIONS are those of the daemon that the node is, see
`./justw {0}::manager --help` and `./justw {0}::server --help`."""


def command(project: str, words: Sequence[str]) -> list[str]:
    """Return the name of the plugin, and its options. Raises InvalidArgument and CertificatesError."""
    name, *lists, prefix = words[: WORDS[project]]
    options = [*words[WORDS[project] :]]
    if lists[0].startswith("http="):
        options.append(lists[0])
        lists[0] = MANAGERS[project]
    shape = Topology.project_2(*lists) if project == "p2" else Topology.project_3(*lists)
    node = shape.node(name)
    return [*shape.command(node, f"{prefix}.{node}"), *with_certificates(str(node), _for_twistd(options))]


def _for_twistd(options: Sequence[str]) -> list[str]:
    """Replace `http=` by the daemons' option."""
    given = []
    for option in options:
        name, assigned, value = option.partition("=")
        if name != "http" or not assigned:
            given.append(option)
        elif value != "no":
            given += ["--http", "0" if value == "yes" else value]
    return given


def with_certificates(node: str, options: Sequence[str]) -> list[str]:
    """Return the options of a node, with those for its certificates if TLS is wanted.

    Raises CertificatesError if there are no certificates.
    """
    rest = [option for option in options if option not in ("tls=yes", "tls=no")]
    directory = os.environ.get(VARIABLE) or ("tls=yes" in options and ROOT / DIRECTORY)
    if not directory or "tls=no" in options or any(option.startswith("--tls-ca") for option in rest):
        return rest
    return [*options_of(require_directory(Path(directory).absolute()), node), *rest]


def main(argv: Sequence[str] | None = None) -> int:
    """Become the node. Return an exit status only if this is impossible."""
    project, *words = sys.argv[1:] if argv is None else argv
    try:
        if project == "run" and len(words) > 1:
            node, plugin, *options = words
            if "--help" in options:  # for example in the place of an address
                return become([plugin, "--help"])
            return become([plugin, *with_certificates(node, _for_twistd(options))])
        if project in WORDS and "--help" in words:
            print(HELP.format(project, USAGE[project]))
            return 0
        if project not in WORDS or len(words) < WORDS[project]:
            raise InvalidArgument("too few words: see `./justw p2` and `./justw p3`")
        options = command(project, words)
    except (InvalidArgument, CertificatesError) as error:
        complain(f"madkv service: {error}")
        return 1
    return become(options)


def become(options: Sequence[str]) -> int:
    """Replace this process with twistd."""
    whole = [*twistd(), *options]
    os.execve(whole[0], whole, os.environ | {"MADKV_UNDER_JUST": "1"})  # see madkv.node.process.sigint_status


if __name__ == "__main__":
    run_tool("madkv service", main)
