"""Fill the small disks of a store under load. Writes must be refused while reads, deletes and locks go on, and must
resume without a restart once a range is deleted. Then restart on full disks, and compact. Requires Linux and root.
"""

import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from typing import Literal

from madkv.client.blocking import BlockingClient
from madkv.errors import OutOfSpace
from madkv.limits import MIB
from madkv.model.node_id import NodeId
from madkv.replica.space import FREED_BYTES_MAX
from madkv.trial_cluster.cluster import ClusterError
from tools.common.entry_point import run_tool
from tools.common.options import Parser, add_shared, whole
from tools.common.transcript import Transcript
from tools.common.verdict import run_with_verdict
from tools.faults import disk
from tools.faults.case import BUG_MARKERS
from tools.harness.machines import Machines

COMMAND = "./justw chaos::disk"
WRITERS = 8
SECONDS_MAX, CALL_SECONDS_MAX = 120.0, 30.0
REFUSALS = 100
"""How many writes in a row must be refused before the store counts as full."""
COMPACTED_BYTES_MAX = 20 * MIB


def expect(holds: object, otherwise: str) -> None:
    """Raise ClusterError unless a condition holds."""
    if not holds:
        raise ClusterError(otherwise)


class Load:
    """Writes a new key with every call, and remembers the outcomes."""

    def __init__(self, store: BlockingClient, value_bytes: int) -> None:
        self._store, self._value = store, bytes(value_bytes)
        self._numbers = count()
        self.written: set[bytes] = set()
        self.refused = self._refused_in_a_row = 0

    def put(self) -> bool:
        """Write a key, and return whether that was executed. Each refusal is followed by a read."""
        number = next(self._numbers)
        key = b"load/%03d/%d" % (number * 379 % 1000, number)
        try:
            self._store.put(key, self._value)
        except OutOfSpace:
            expect(self._store.get(key) is None, f"{key!r} was refused, but exists")
            self.refused, self._refused_in_a_row = self.refused + 1, self._refused_in_a_row + 1
            return False
        self.written.add(key)
        self._refused_in_a_row = 0
        return True

    def fill(self) -> None:
        """Write until the store is full."""
        deadline = time.monotonic() + SECONDS_MAX

        def write(_: int) -> None:
            while self._refused_in_a_row < REFUSALS:
                expect(time.monotonic() < deadline, "the store does not become full")
                self.put()

        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(write, range(WRITERS)))

    def delete(self, end: bytes) -> int:
        """Delete the keys up to `end`, and return their number."""
        self.written = {key for key in self.written if key > end}
        return self._store.delete_range(b"load/", end)

    def check(self) -> None:
        """Check that the store has exactly the keys that were written."""
        expect({key for key, _ in self._store.scan(b"load/", b"load0")} == self.written, "the store has other keys")


def delete_all(cluster: Machines, load: Load, value_bytes: int) -> int:
    """Delete all keys, and return their number once the replicas have flushed that. `compact` would copy them before.

    The last keys are deleted separately. They take just enough space to cause a flush, which covers all the others.
    """

    def indexes(field: Literal["commit", "durable_applied"]) -> list[int]:
        statuses = cluster.all_statuses()
        return [(status or {}).get(field, 0) for node, status in statuses.items() if node.group == "s0"]

    last_count = FREED_BYTES_MAX // (value_bytes + len(b"load/000/")) + 1
    deleted = load.delete(max(sorted(load.written)[:-last_count], default=b"load/"))
    committed = max(indexes("commit"))
    deleted += load.delete(b"load0")
    cluster.wait_until(lambda: min(indexes("durable_applied"), default=0) > committed, "a flush of the deletes")
    return deleted


def exercise(cluster: Machines, disks: Sequence[disk.SmallDisk], value_bytes: int, out: Transcript) -> None:
    """Run the case on a running store. Raises ClusterError."""
    cluster.grow(len(disks))
    with BlockingClient(managers=cluster.address, timeout=CALL_SECONDS_MAX, notice=lambda line: None) as store:
        load = Load(store, value_bytes)
        with store.lock("held"):
            load.fill()
            out.say(f"full after {len(load.written):,} writes; {load.refused:,} were refused")
            for line in cluster.survey().remarks:
                out.say(f"  {line}")
            load.check()
        expect(store.lock_holder("held") is None, "the lock was not released")
        for each in disks:
            each.fill()
        out.say(f"another program took the rest; deleted {load.delete(b'load/500'):,} keys")
        cluster.wait_until(load.put, "writes to resume")
        before = len(load.written)
        load.fill()
        out.say(f"writes resumed, and {len(load.written) - before:,} more fitted")
        expect(not cluster.fallen(), "a machine has exited")
        cluster.kill(*cluster.machines)
        for machine in cluster.machines:
            cluster.start(machine)
        cluster.wait_until_serving()
        load.check()
        out.say(f"restarted on full disks; deleted {delete_all(cluster, load, value_bytes):,} keys")
        cluster.wait_until(load.put, "writes to resume")
        cluster.wait_until(lambda: not cluster.survey().ailments, "a healthy store")
        expect(cluster.stop(), "a machine did not shut down")
        for machine in cluster.machines:
            command = [sys.executable, "-m", "madkv.cli", "compact", str(cluster.directory(machine))]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            expect(not done.returncode, done.stderr)
            out.say(done.stdout.strip())
            cluster.start(machine)
        cluster.wait_until(load.put, "a write after the compaction")
        load.check()
    for machine in cluster.machines:
        used = sum(512 * path.stat().st_blocks for path in cluster.directory(machine).rglob("*"))
        out.say(f"{cluster.directory(machine).name} takes {used / MIB:.1f} MiB, including its reserve")
        expect(used < COMPACTED_BYTES_MAX, "that is too much")
        text = cluster.log(machine).read_text(errors="backslashreplace")
        expect(not any(word in text for word in BUG_MARKERS), f"{machine} logged:\n{text}")


class _OnDisks(Machines):
    """Machines whose directories are on separate file systems."""

    def directory(self, node: NodeId) -> Path:
        """Return the directory of a machine."""
        return self.root / f"disk{node.replica}" / f"kv{node.replica}"


def main(argv: Sequence[str] | None = None) -> int:
    """Run the case, and return the exit status: 0 if it passed."""
    parser = Parser(prog=COMMAND, description=__doc__)
    parser.add_argument("--machines", type=whole, choices=(1, 3, 5), default=3, help="default: %(default)s")
    parser.add_argument("--value-bytes", type=whole, default=1500, help="default: %(default)s")
    add_shared(parser, "just", "log")
    options = parser.parse_args(argv)
    if (why_not := disk.why_impossible()) is None:
        disk.enter()

    def run(out: Transcript) -> bool:
        expect(why_not is None, f"this host has no small disks: {why_not}")
        with tempfile.TemporaryDirectory(prefix="madkv-disks-") as scratch, ExitStack() as stack:
            root, disks = Path(scratch), []
            for number in range(options.machines):
                disks.append(disk.SmallDisk(root / f"{number}.image", root / f"disk{number}"))
                stack.callback(disks[-1].unmount)
            exercise(stack.enter_context(_OnDisks(root, options.machines)), disks, options.value_bytes, out)
        return True

    return run_with_verdict(options.log, run, "Full disks result: {}")


if __name__ == "__main__":
    run_tool(COMMAND, main)
