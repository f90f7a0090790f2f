"""Run seeds, and list the branches of `madkv/raft` and `madkv/replica` that none of them takes.

Passing seeds say nothing about those.
"""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tools.common.entry_point import run_tool
from tools.common.options import Parser
from tools.sim.__main__ import add_run_options

ROOT = Path(__file__).resolve().parents[2]
SETTINGS = """\
[run]
branch = true
concurrency = multiprocessing
include = madkv/raft/*, madkv/replica/*
data_file = {directory}/data
disable_warnings = no-data-collected, no-sysmon
"""


def untaken(file: str, measured: dict[str, Any]) -> Iterator[str]:
    """Yield a line for each branch of a file that is never taken, and for each function that never runs."""
    source = (ROOT / file).read_text().splitlines()
    for name, function in measured["functions"].items():
        if function["missing_lines"] and not function["executed_lines"]:
            yield f"{file}:{function['missing_lines'][0]}: {name} is never called"
            continue
        for line, target in function["missing_branches"]:
            if line in function["executed_lines"]:
                to = "its end" if target < 0 else f"line {target}"
                yield f"{file}:{line}: `{source[line - 1].strip()}` never goes on to {to}"


def main() -> int:
    """Run the command and return the exit status of the seeds."""
    parser = Parser(prog="./justw sim::branches", description=__doc__)
    add_run_options(parser)
    parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="madkv-branches-") as directory:
        settings, report = Path(directory, "settings"), Path(directory, "report.json")
        settings.write_text(SETTINGS.format(directory=directory))

        def coverage(*arguments: str) -> int:
            environment = os.environ | {"COVERAGE_RCFILE": str(settings)}
            return subprocess.call([sys.executable, "-m", "coverage", *arguments], cwd=ROOT, env=environment)

        status = coverage("run", "-m", "tools.sim", "run", *sys.argv[1:])
        if status > 1 or coverage("combine", "--quiet") or coverage("json", "--quiet", "-o", str(report)):
            return status or 1
        measured = json.loads(report.read_text())
    for file, each in measured["files"].items():
        for line in untaken(file, each):
            print(line)
    totals = measured["totals"]
    print(f"{totals['covered_branches']} of {totals['num_branches']} branches were taken")
    return status


if __name__ == "__main__":
    run_tool("madkv sim::branches", main)
