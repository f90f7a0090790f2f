"""Disturb the first start of this version on an archived store of stores.py, and check that nothing is lost.

    python -m tests.released.first_start kill COMMIT NAME DIRECTORY
    python -m tests.released.first_start fill COMMIT NAME DIRECTORY

Both run in new namespaces, for the stored addresses and for a small file system.
"""

import json
import os
import sys
from pathlib import Path

from madkv.client.blocking import BlockingClient
from madkv.levels import FLOOR
from tests.files import unpack
from tests.processes import Process, madkv_command
from tests.released import content, dying
from tests.released.machines import MixedMachines, run, wait_until
from tests.released.stores import ADDRESSES, LOGGED, MANIFEST, STORES, archive_of, verify_content
from tests.storage import full_disk
from tools.common import namespace
from tools.harness import forking, released

DISKS = (0, True), (4, True), (64, True), (0, False), (64, False)
"""The free KiB, and whether the release has left its reserve. Raising a directory's layout takes 4 KiB."""
REFUSAL = "is full: free some space there"


def verify(machines: MixedMachines) -> None:
    """Check that the running machines have reached the floor with all their data."""
    machines.wait_until_healthy()
    machines.wait_for_level(FLOOR)
    machines.lead(0)
    with BlockingClient(machines.managers) as store:
        wait_until(lambda: not list(store.pairs(prefix=content.SHORT_LIVED)), lambda: "short-lived keys remain")
        verify_content(store, machines.managers, json.loads((machines.root / MANIFEST).read_text())["receipts"])


def kill(commit: str, name: str, root: Path) -> None:
    """Start the first machine until it has died at every point. Any others run undisturbed."""
    count, tls = STORES[name]
    (marks := root / "marks").mkdir()
    with MixedMachines(unpack(archive_of(commit, name), root), ADDRESSES[:count], tls) as machines:
        machines.launch(range(1, count), None)
        words = [*dying.command(marks, "madkv"), "start", "--dir", str(machines.directory(0))]
        dying.start_until_all_are_reached(words, marks, "s0.0")
        run(None, "check", machines.directory(0))
        machines.launch([0], None)
        verify(machines)


def fill(commit: str, name: str, root: Path) -> None:
    """Start on a disk that another file has filled. The machine must serve, or say why not, until that file goes."""
    for free_kib, has_reserve in DISKS:
        (scratch := root / f"{free_kib}-{has_reserve}").mkdir()
        with MixedMachines(scratch, ADDRESSES[:1], tls=False) as machines:
            machines.directory(0).mkdir()
            full_disk.mount(str(machines.directory(0)), "-o", "size=128m")
            unpack(archive_of(commit, name), scratch)
            if has_reserve:  # An archive lacks the preallocated space of its data files.
                machines.launch([0], released.shared(commit))
                machines.wait_until_healthy()
                machines.kill(0)
            filler = machines.directory(0) / "lost+found"
            full_disk.fill(filler)
            os.truncate(filler, filler.stat().st_size - 1024 * free_kib)
            with Process(madkv_command("start", "--dir", machines.directory(0))) as first:
                outcome = first.wait_for(f"serving on|waiting for disk space|{REFUSAL}")[0]
                print(f"{free_kib} KiB free, {has_reserve=}: {outcome}")
                if outcome == "serving on":
                    with BlockingClient(machines.managers) as store:
                        assert store.get(f"{LOGGED}once".encode()) == b"7"
                assert outcome != REFUSAL or first.wait() == 1
                filler.unlink()
                if outcome == REFUSAL:
                    machines.launch([0], None)
                verify(machines)


if __name__ == "__main__":
    namespace.enter("MADKV_STORES_NAMESPACE", ["--net", "--mount"], "ip link set lo up")
    forking.enable()
    {"kill": kill, "fill": fill}[sys.argv[1]](sys.argv[2], sys.argv[3], Path(sys.argv[4]))
