"""Repeatedly kill a writer at random points, and check that its store loses no acknowledged write.

    ./justw storage::kill ROUNDS [seed=SEED]

Each round resumes the writer (tools/storage/writer.py) where the last one was killed, waits for a random number of
acknowledgements and sends SIGKILL. Later acknowledgements are drained from the pipe. The store must open, and contain
exactly the acknowledged steps and possibly the entire step in progress.

The page cache survives a kill, so this does not test syncs; `storage::crash` does.
"""

import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

from madkv.trial_cluster.interrupts import interrupt_on_terminate
from tools.common.checkout import ROOT
from tools.common.entry_point import run_tool
from tools.common.options import Parser, whole
from tools.storage.crash import Expected, Lost, check_directory, writer_command

STEPS_MAX = 1 << 40
STEPS_PER_ROUND = 60
ROUNDS_PER_STORE = 20
SHOW_EVERY = 20


def kill_once(store: Path, seed: int, crashed_at: list[int], steps: int) -> int:
    """Kill the writer after `steps` more acknowledgements, and return the total acknowledged."""
    command = writer_command(store, seed, STEPS_MAX, crashed_at)
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as writer:
        assert writer.stdout is not None and writer.stderr is not None
        try:
            acknowledged = [writer.stdout.readline() for _ in range(1 + steps)][-1]
        finally:
            writer.kill()
        acknowledged = [acknowledged, *writer.stdout.read().splitlines(keepends=True)][-1]
        if not acknowledged.endswith(b"\n"):
            raise Lost(f"the writer exited unexpectedly: {writer.stderr.read().decode(errors='replace').strip()}")
    return int(acknowledged)


def rounds(seed: int, count: int) -> Iterator[int]:
    """Run `count` rounds on one store, yielding its step count after each. Raises Lost."""
    random = Random(f"kill/{seed}")
    crashed_at: list[int] = []
    with tempfile.TemporaryDirectory(prefix="madkv-kill-") as name:
        store = Path(name, "store")
        for _ in range(count):
            acknowledged = kill_once(store, seed, crashed_at, random.randrange(STEPS_PER_ROUND))
            crashed_at.append(check_directory(store, Expected(seed, crashed_at), acknowledged))
            yield crashed_at[-1]


def run(count: int, seed: int) -> int:
    """Run `count` rounds and return the exit status."""
    started, done = time.monotonic(), 0
    for store in range((count + ROUNDS_PER_STORE - 1) // ROUNDS_PER_STORE):
        try:
            for _ in rounds(seed + store, min(ROUNDS_PER_STORE, count - done)):
                done += 1
                if done % SHOW_EVERY == 0:
                    print(f"{done} of {count} kills, {time.monotonic() - started:.0f} s", flush=True)
        except Lost as error:
            print(f"kill {done}: {error}")
            print(f"  rerun (timing will vary): ./justw storage::kill {ROUNDS_PER_STORE} seed={seed + store}")
            return 1
    print(f"{done} kills, seed {seed}: no acknowledged write was lost ({time.monotonic() - started:.1f} s)")
    return 0


def main() -> int:
    parser = Parser(prog="./justw storage::kill", description=__doc__.splitlines()[0])
    parser.add_argument("rounds", type=whole, help="number of kills")
    parser.add_argument("--seed", type=whole, default=1, help="workload seed of the first store (default: %(default)s)")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("rounds must be at least 1")
    interrupt_on_terminate()
    return run(options.rounds, options.seed)


if __name__ == "__main__":
    run_tool("madkv storage::kill", main)
