"""Flips single bits in a data file, and classifies what happens when a process opens it and reads everything.

    python -m tools.storage.flips FLIPS [SEED]

Half of the flips hit LMDB's own structures, which have no checksums. The output counts these outcomes:

* `same`: the bit is in nothing that is read
* `refused`: a one-line error
* `signal`: LMDB trusted a corrupt page and the process crashed
* `unwritable`: a commit during start-up failed, because the bit is in LMDB's free list or in data being dropped
* `different`: wrong data was returned silently
* `error`: anything else

`madkv check` also examines each file: `found` counts those it reports as damaged, and `missed` those it passes although
the outcome is not `same`. The exit status is 1 if there is any `different`, `error` or `missed`.
"""

import os
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

from madkv.errors import MadKVError
from madkv.operate.check import examine
from madkv.storage import data_file
from madkv.storage.directory.directory import DATA_FILE, IDENTITY_FILE
from madkv.storage.records import StoreFailed
from tools.storage.recording import PAGE_BYTES, write_image
from tools.storage.workload import Facts, Workload, facts, take
from tools.storage.writer import FILE_AHEAD_BYTES, open_store

STEPS = 150
PAGE_HEAD_BYTES = 48
OUTCOMES = ("same", "refused", "unwritable", "different", "error")


def make(path: Path) -> Facts:
    """Create a store with every kind of record, and return its state."""
    store, workload = open_store(path, sync=False), Workload(3)
    for _ in range(STEPS):
        step = workload.next()
        take(store, step)
        workload.taken(step)
    found = facts(store)
    store.close()
    return found


@contextmanager
def flipped(store: Path, data: bytes, file_bytes: int, at: int, bit: int) -> Iterator[Path]:
    """Yield a temporary copy of a store, whose data file begins with `data`, with one bit flipped."""
    copy = store.with_name("copy")
    copy.mkdir()
    shutil.copy(store / IDENTITY_FILE, copy)
    write_image(copy / DATA_FILE, data[:at] + bytes([data[at] ^ bit]) + data[at + 1 :], file_bytes)
    yield copy
    shutil.rmtree(copy)


def outcome(path: Path, expected: Facts) -> str:
    """Read the store in a child process and classify the outcome."""
    child = os.fork()
    if child == 0:
        result = "error"
        try:
            store = open_store(path, sync=False)
            for _ in store.open_snapshot()._records:
                pass
            result = "same" if facts(store) == expected else "different"
        except StoreFailed:
            result = "unwritable"
        except MadKVError as error:
            result = "refused" if "\n" not in str(error) else "error"
        finally:
            os._exit(OUTCOMES.index(result))
    _, status = os.waitpid(child, 0)
    return "signal" if os.WIFSIGNALED(status) else OUTCOMES[os.WEXITSTATUS(status)]


def main(flips: int, seed: int) -> int:
    """Run the flips and return the exit status."""
    data_file.FILE_AHEAD_BYTES = FILE_AHEAD_BYTES
    random, counts = Random(seed), Counter[str]()
    with tempfile.TemporaryDirectory(prefix="madkv-flips-") as name:
        expected = make(path := Path(name, "store"))
        assert not examine(path, lambda table, done, total: None).damage
        data = (path / DATA_FILE).read_bytes()
        used = len(data.rstrip(b"\0"))
        for _ in range(flips):
            at, bit = random.randrange(used), 1 << random.randrange(8)
            if random.random() < 0.5:  # aim at an LMDB page header
                at = at // PAGE_BYTES * PAGE_BYTES + random.randrange(PAGE_HEAD_BYTES)
            with flipped(path, data[: max(used, at + 1)], len(data), at, bit) as copy:
                is_damaged = bool(examine(copy, lambda table, done, total: None).damage)
                result = outcome(copy, expected)
            counts[result] += 1
            counts["found"] += is_damaged
            counts["missed"] += result != "same" and not is_damaged
    print(*(f"{result}={counts[result]}" for result in (*OUTCOMES, "signal", "found", "missed")))
    return 1 if counts["different"] or counts["error"] or counts["missed"] else 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int((sys.argv[2:] or ["1"])[0])))
