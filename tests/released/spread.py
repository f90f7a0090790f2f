"""Archived stores that were split and spread over four machines, and a check that this version serves them.

    python -m tests.released.spread                 creates missing archives; never regenerate an existing one
    python -m tests.released.spread DIRECTORY       starts an unpacked store with this version, and verifies it

As in stores.py, both run in a new network namespace, and the archives' private keys are throwaway test keys.
"""

import json
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from typing import Any

import pytest

from madkv.client.blocking import BlockingClient
from madkv.errors import Denied
from tests.processes import ROOT, madkv
from tests.released import content
from tests.released.declared import gateway, verify_values, write_values
from tests.released.directories import add_file
from tests.released.machines import MixedMachines, program, run, wait_until
from tests.released.restricted import FIRST, FLUSH, client_with, enrol
from tests.released.stores import (
    BACKUP,
    FLUSHED,
    LEVELS,
    LOGGED,
    MANIFEST,
    RELEASES,
    archive_of,
    install_timeless,
    level_after_start,
    verify_content,
)
from tools.common import namespace
from tools.harness import forking, released

ARCHIVES = {
    commit: archive_of(commit, "spread")
    for commit in (
        released.SIXTH,
        released.EIGHTH,
        released.NINTH,
        released.TENTH,
        released.ELEVENTH,
        released.TWELFTH,
        released.THIRTEENTH,
        released.FOURTEENTH,
        released.FIFTEENTH,
    )
}
ADDRESSES = [f"127.0.0.1:{port}" for port in range(3777, 3781)]
COPIES = 3
MOVED = "moved/"
"""The split key, and the prefix of a copy of the content that the split moved with its TTLs, leases and locks."""
GATEWAY = "web/"
"""The prefix of the gateway's values, which is in the new partition. The program `web` may write only there."""


def placement(status: dict[str, Any]) -> dict[str, Any]:
    """Return the store's id, its number of copies, and the ranges and replicas of its partitions."""
    partitions = [[each["ranges"], sorted(each["replicas"])] for each in status["partitions"]]
    return {"cluster": status["cluster"], "copies": status["copies"], "partitions": partitions}


def populate(machines: MixedMachines, installed: Path, has_zones: bool) -> dict[str, Any]:
    """Write to three machines, split, add a fourth, flush, and write again. Return the receipts of the content."""

    def write(prefix: str) -> Any:
        return json.loads(subprocess.check_output(program(installed, content.__file__, machines.managers, prefix)))

    def write_through_gateway(prefix: str) -> None:
        with client_with(machines.root / "web"), gateway(installed, FIRST, machines.root.parent / "log") as call:
            write_values(call, prefix)

    def is_balanced() -> bool:
        status = machines.status()
        holders = {address for each in status["partitions"] for address in each["replicas"]}
        return holders == set(ADDRESSES) and not status["changes"] and not any(each["lag"] for each in status["nodes"])

    machines.create(installed)
    enrol(installed, machines.root / "web", machines.invite(installed, "web", "--write", GATEWAY))
    receipts = {prefix: write(prefix) for prefix in (FLUSHED, MOVED)}
    write_through_gateway(FLUSHED)
    for words in ("split", MOVED), ("copies", str(COPIES)):
        run(installed, *words, "--yes", "--address", machines.managers)
    machines.partitions, machines.copies = 2, COPIES
    machines.join(ADDRESSES[-1], installed, inviter=installed)
    wait_until(is_balanced, machines.status)
    machines.kill(*range(len(machines.addresses)))
    for node in machines.root.glob("kv*/[ms]*.[0-9]"):
        subprocess.run([*released.python(installed, FLUSH), node], cwd=ROOT, check=True)
    for number in range(len(ADDRESSES)):
        machines.launch([number], installed, *(["--zone", f"rack{number}"] if has_zones else []))
    machines.wait_until_healthy()
    if has_zones:
        wait_until(lambda: len(machines.status()["zones"]) == len(ADDRESSES), machines.status)
    write_through_gateway(LOGGED)
    return receipts | {LOGGED: write(LOGGED)}


def make(commit: str, scratch: Path) -> None:
    """Populate a store using a release, kill it, and archive it with the program's certificate and a backup."""
    installed = install_timeless(scratch / "released", commit)
    with MixedMachines(scratch / "store", ADDRESSES[:COPIES], tls=True) as machines:
        receipts = populate(machines, installed, has_zones=LEVELS[commit] >= 8)
        run(installed, "backup", machines.root / BACKUP, "--address", machines.managers)
        status = machines.status()
        assert {(node["version"], node["level"]) for node in status["nodes"]} == {(RELEASES[commit], LEVELS[commit])}
        manifest = {"placement": placement(status), "zones": status.get("zones", []), "receipts": receipts}
        (machines.root / MANIFEST).write_text(json.dumps(manifest))
    with tarfile.open(ARCHIVES[commit], "w:xz") as archive:
        # Sorting by name puts similar files next to each other, where they compress better.
        for path in sorted(filter(Path.is_file, machines.root.rglob("*")), key=lambda path: path.parts[::-1]):
            add_file(archive, path, machines.root)


def verify(root: Path) -> None:
    """Check that each replica is undamaged and stays where it was, and that both partitions serve their data."""
    manifest = json.loads((root / MANIFEST).read_text())
    level = level_after_start(root)
    with MixedMachines(root, ADDRESSES, tls=True, partitions=2) as machines:
        machines.copies = COPIES
        for number in range(len(ADDRESSES)):
            done = madkv("check", machines.directory(number))
            assert done.returncode == 0, done
        machines.launch(range(len(ADDRESSES)), None)
        machines.wait_until_healthy()
        machines.wait_for_level(level)
        status = machines.status()
        recorded = manifest["placement"]
        # Up to 0.9.0, the status repeated an address for each vacant slot.
        recorded["partitions"] = [[ranges, sorted(set(replicas))] for ranges, replicas in recorded["partitions"]]
        assert placement(status) == recorded
        assert status["zones"] == manifest.get("zones", [])
        assert status["last_backup"] is not None
        assert " 600 s" in madkv("status", "--address", machines.managers).stdout, "the delay before a repair"
        done = madkv("compare", "--address", machines.managers)
        assert done.returncode == 0, done
        with client_with(root / "web") as store, gateway(None, FIRST, root / "gateway.log") as call:
            verify_values(call, FLUSHED, LOGGED)
            with pytest.raises(Denied):
                store.get(f"{MOVED}once")
            store.delete_range(prefix=GATEWAY)
        with BlockingClient(machines.managers) as store:
            verify_content(store, machines.managers, manifest["receipts"])


def main() -> None:
    namespace.enter("MADKV_STORES_NAMESPACE", ["--net"], "ip link set lo up")
    forking.enable()
    if sys.argv[1:]:
        verify(Path(sys.argv[1]))
        return
    for commit, archive in ARCHIVES.items():
        if not archive.exists():
            with tempfile.TemporaryDirectory(prefix="madkv-stores-") as scratch:
                make(commit, Path(scratch))


if __name__ == "__main__":
    main()
