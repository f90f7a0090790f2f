"""The facts that a log records about its run, in lines such as `# partitions: 2`. A report states no others."""

import os
import platform
import re
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path

from tools.harness.hardware import filesystem_of, machine_facts

COMMAND_VARIABLE = "MADKV_RECIPE"
"""The running recipe and its arguments, one on each line. justmod/arguments.sh sets it."""

MACHINES = ("driver's machine", "driver's software", "nodes' machines", "hosts")
SERVICE = ("managers", "partitions", "replicas", "TLS", "empty at the start", "changes seen")
SPREAD = "spread of repeats in %"
"""How far the slowest repeat of a quick benchmark fell behind the fastest."""
_NAMES = ("command", "form", *MACHINES, *SERVICE, "time limit", "pairs per scan", SPREAD, "WARNING")
_LINE = re.compile(rf"^.*?# ({'|'.join(_NAMES)}): (.*?) *\n", re.MULTILINE)  # A logger may have added a prefix.
_IN_SENTENCES = {
    "clients": r"(?:# YCSB|Fuzz testing) .*: (\d+) client",
    "keys": r"Fuzz testing .* clients? on ([\w ]+),",
    "calls": r"([\d,]+) calls in [\d.]+ s,",
    "killed": r"\] killed \(SIGKILL\): (.*\S)",
    "records": r"# YCSB .*, (\d+) records,",
    "operations per client": r"# YCSB .*, ((?:up to )?\d+) operations each",
    "requests from": r"# requests from (.*\S)",
}
"""Facts that the tools print in sentences of their own, as those of earlier versions do too."""


def format_facts(facts: Mapping[str, str]) -> str:
    """Return the lines for a log."""
    assert set(facts) <= set(_NAMES), "no report would read this fact"
    return "\n".join(f"# {name}: {value}" for name, value in facts.items())


def read_facts(log: str) -> dict[str, str]:
    """Return the facts in a log's text. That of another driver may have none."""
    facts = {name: match[1] for name, pattern in _IN_SENTENCES.items() if (match := re.search(pattern, log))}
    return facts | dict(_LINE.findall(log))


def without_facts(log: str) -> str:
    """Return a log's text without the lines of `format_facts`."""
    return _LINE.sub("", log)


def driver_facts() -> dict[str, str]:
    """Describe this tool's command, and the machine on which it runs its clients."""
    recipe = os.environ.get(COMMAND_VARIABLE)
    machine = machine_facts()
    return {
        "command": shlex.join(["./justw", *recipe.splitlines()] if recipe else sys.orig_argv),
        "driver's machine": "{host}: {processor}, {cores} cores, {memory}".format(host=platform.node(), **machine),
        "driver's software": "{kernel}, {python}, Twisted {twisted}, MadKV {madkv}".format(**machine),
    }


def local_service_facts(data: Path | None) -> dict[str, str]:
    """Describe a service that this tool has started. `data` contains the nodes' directories, if they have any."""
    disk = f", with their directories on one file system ({filesystem_of(data)})" if data else ""
    return {"nodes' machines": f"all on the driver's machine{disk}"}
