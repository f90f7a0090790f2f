"""Provenance of benchmark logs: the machine, and the run that produced each log."""

import datetime
import hashlib
import importlib.metadata
import json
import os
import platform
import re
from pathlib import Path
from typing import Any

import madkv
from tools.bench.disk import filesystem_of
from tools.common.checkout import revision

RECORD = "runs.json"
"""File in the log directory that records the machine, and each log's run form and digest."""
BY_HAND = "by hand"
FORMS = ("full", "quick", "full over TLS", "quick over TLS", BY_HAND)


def machine_facts(data: Path | None = None) -> dict[str, str]:
    """Describe the hardware and software; with `data`, also the niceness and that directory's file system."""
    more = {} if data is None else {"niceness": str(os.nice(0)), "file system": filesystem_of(data)}
    return {
        "processor": _processor(),
        "cores": f"{os.cpu_count()}",
        "memory": f"{os.sysconf('SC_PAGE_SIZE') * os.sysconf('SC_PHYS_PAGES') / (1 << 30):.1f} GiB",
        "kernel": f"{platform.system()} {platform.release()} ({platform.machine()})",
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "twisted": importlib.metadata.version("twisted"),
        "madkv": madkv.__version__,
        "revision": revision(),
        **more,
    }


def _processor() -> str:
    try:
        match = re.search(r"^model name\s*:\s*(.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    except OSError:
        match = None
    return match[1].strip() if match else platform.processor() or platform.machine()


def read_record(logs: Path) -> dict[str, Any]:
    """Return the record in the log directory, or an empty one if it is missing or unreadable."""
    try:
        record = json.loads((logs / RECORD).read_text())
    except (OSError, ValueError):
        record = {}
    return record if isinstance(record, dict) and isinstance(record.get("runs"), dict) else {"machine": {}, "runs": {}}


def form_name(quick: bool, tls: bool) -> str:
    """Return the form name under which a run is recorded."""
    return ("quick" if quick else "full") + (" over TLS" if tls else "")


def note_run(logs: Path, name: str, log: Path, form: str, seconds: float) -> None:
    """Record that the run `name` has just written `log`."""
    record = read_record(logs)
    record["machine"] = machine_facts()
    record["runs"][name] = {
        "form": form,
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "seconds": round(seconds, 1),
        "log": _digest(log),
    }
    scratch = logs / f"{RECORD}.new"
    scratch.write_text(json.dumps(record, indent=2) + "\n")
    scratch.replace(logs / RECORD)


def form_of(record: dict[str, Any], name: str, log: Path) -> str:
    """Return how the log was produced, one of FORMS; BY_HAND if it does not match the recorded digest."""
    run = record["runs"].get(name)
    if not run or not log.exists() or run.get("log") != _digest(log):
        return BY_HAND
    return str(run["form"])


def _digest(log: Path) -> str:
    return hashlib.sha256(log.read_bytes()).hexdigest()
