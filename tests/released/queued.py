"""An archived store of 0.5.0 with work queues, Celery's keys and long Redis keys, and a check that they still work.

    python -m tests.released.queued                 creates a missing archive; never regenerate an existing one
    python -m tests.released.queued DIRECTORY       starts an unpacked store with this version, and verifies it

As in stores.py, both run in a new network namespace.
"""

import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from madkv.levels import FLOOR
from tests.released.declared import gateway, verify_values, write_values
from tests.released.directories import add_file
from tests.released.machines import MixedMachines, program, run
from tests.released.stores import ADDRESSES, BACKUP, HERE, archive_of
from tools.common import namespace
from tools.harness import released

ARCHIVE = archive_of(released.SEVENTH, "queued")
JOBS = str(HERE / "jobs.py")
LONG_PREFIX = "long/" * 200
"""The gateway stores keys of this length under their hash."""


def make(scratch: Path) -> None:
    """Populate a store using 0.5.0, kill it, and archive it with a backup."""
    installed = released.shared(released.SEVENTH)
    with MixedMachines(scratch / "store", ADDRESSES[:1], tls=False) as machines:
        machines.create(installed)
        assert {(node["version"], node["level"]) for node in machines.status()["nodes"]} == {("0.5.0", 7)}
        with gateway(installed, machines.managers, scratch / "gateway.log") as call:
            write_values(call, LONG_PREFIX)
        subprocess.run(program(installed, JOBS, machines.managers, "write"), check=True)
        run(installed, "backup", machines.root / BACKUP, "--address", machines.managers)
    with tarfile.open(ARCHIVE, "w:xz") as archive:
        for path in sorted(filter(Path.is_file, machines.root.rglob("*"))):
            add_file(archive, path, machines.root)


def verify(address: str, scratch: Path) -> None:
    """Check that this version reads the long keys of a running store, and finishes its jobs and tasks."""
    with gateway(None, address, scratch / "gateway.log") as call:
        verify_values(call, LONG_PREFIX)
        assert call("KEYS", "*/hash") == [f"{LONG_PREFIX}hash".encode()]
    subprocess.run(program(None, JOBS, address, "finish"), check=True)


def main() -> None:
    namespace.enter("MADKV_STORES_NAMESPACE", ["--net"], "ip link set lo up")
    if sys.argv[1:]:
        with MixedMachines(Path(sys.argv[1]), ADDRESSES[:1], tls=False) as machines:
            machines.launch([0], None)
            machines.wait_until_healthy()
            machines.wait_for_level(FLOOR)
            verify(machines.managers, machines.root)
    elif not ARCHIVE.exists():
        with tempfile.TemporaryDirectory(prefix="madkv-stores-") as scratch:
            make(Path(scratch))


if __name__ == "__main__":
    main()
