"""Build the static site, and check its links. It works under any path of any file server, and needs no other host."""

import logging
from collections.abc import Sequence
from pathlib import Path

from madkv.local.interrupts import interrupt_on_terminate
from tools.common.entry_point import complain, run_tool
from tools.common.options import Parser
from tools.site.links import faults_of
from tools.site.manual import BadSite, write_manual

MARK = ".madkv-site"
"""Identifies a directory that an earlier build wrote, and that may therefore be emptied."""


def build(site: Path, only: str | None) -> None:
    """Replace the contents of `site`. Raises BadSite."""
    if site.exists() and not (site / MARK).exists() and (not site.is_dir() or any(site.iterdir())):
        raise BadSite(f"{site} exists, and is not a site that this recipe built; name a new or empty directory")
    site.mkdir(parents=True, exist_ok=True)
    (site / MARK).touch()
    write_manual(site)
    if faults := list(faults_of(site)):
        raise BadSite("\n  ".join(["some links are broken:", *faults]))


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    parser = Parser(prog="./justw docs::site", description=__doc__)
    parser.add_argument("directory", type=Path, nargs="?", default=Path("site"), help="default: %(default)s")
    parser.add_argument("--only", choices=["manual"], help="omit the tour, the laboratory and the exercises")
    options = parser.parse_args(argv)
    interrupt_on_terminate()
    logging.basicConfig(format="%(message)s")
    site = options.directory.resolve()
    try:
        build(site, options.only)
    except BadSite as error:
        complain(f"madkv docs::site: {error}")
        return 1
    print(f"wrote {site}; to read it, run: python3 -m http.server --bind 127.0.0.1 --directory {site}")
    return 0


if __name__ == "__main__":
    run_tool("madkv docs::site", main)
