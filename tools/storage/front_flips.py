"""Flips single bits in the newer file of a front log, and checks that no write is lost in silence.

    python -m tools.storage.front_flips FLIPS [SEED]

Half of the flips hit the heads of LMDB's pages, which have no checksums. The output counts these outcomes:

* `intact`: a start recovers all entries
* `doubted`: it lacks the last commit, and says that it may
* `refused`: it reports damage
* `silent`: it lacks or alters an entry without a word. The exit status is then 1
"""

import sys
import tempfile
from collections import Counter
from pathlib import Path
from random import Random

from madkv.raft.messages import Entry, EntryKind
from madkv.storage.directory.directory import FRONT_FILES
from madkv.storage.front_log import FrontLog, read_file, read_files
from madkv.storage.front_recovery import FrontFile, recover
from madkv.storage.records import Damaged
from tools.storage.recording import PAGE_BYTES

FLIPS_PER_LOG = 50
PAGE_HEAD_BYTES = 160
"""This includes all that a meta page holds."""
OUTCOMES = "intact", "doubted", "refused", "silent"


def write_log(directory: Path, random: Random) -> tuple[int, list[Entry]]:
    """Write a front log whose files also have older content. Return the absorbed number, and the entries after it."""
    front = FrontLog(directory, None, [])
    front.open()
    index = absorbed = 0
    records = random.choice((1, 2, 3, 10, 40))
    sizes = random.choice(((10,), (10, 200), (10, 200, 5000)))
    for _ in range(random.randint(1, 3)):
        front.absorbed()
        absorbed = index
        for _ in range(records):
            index += 1
            is_written = front.append([Entry(index, 1, EntryKind.OPERATION, random.randbytes(random.choice(sizes)))])
            assert is_written
    front.close()
    return absorbed, front.entries


def outcome(files: list[FrontFile], absorbed: int, expected: list[Entry]) -> str:
    """Classify what a start makes of these files."""
    try:
        recovery = recover(files, absorbed)
    except Damaged:
        return "refused"
    if recovery.entries == expected:
        return "intact"
    if recovery.may_lack_commit and recovery.entries == expected[:-1]:
        return "doubted"
    return "silent"


def flip_bits(directory: Path, random: Random, flips: int) -> Counter[str]:
    """Write a front log, and count the outcomes of flips in its newer file."""
    absorbed, expected = write_log(directory, random)
    older, newer = sorted(read_files(directory), key=lambda file: max(file.records, default=0))
    path = directory / newer.name
    data = path.read_bytes()
    used_bytes = len(data.rstrip(b"\0"))
    counts = Counter[str]()
    with path.open("r+b", buffering=0) as file:
        for _ in range(flips):
            at = random.randrange(used_bytes)
            if random.random() < 0.5:
                at = at // PAGE_BYTES * PAGE_BYTES + random.randrange(PAGE_HEAD_BYTES)
            file.seek(at)
            file.write(bytes([data[at] ^ 1 << random.randrange(8)]))
            counts[outcome([older, read_file(path)], absorbed, expected)] += 1
            file.seek(at)
            file.write(data[at : at + 1])
    for name in FRONT_FILES:
        (directory / name).unlink()
    return counts


def count_outcomes(flips: int, seed: int) -> Counter[str]:
    """Run the flips, on several front logs."""
    random = Random(seed)
    counts = Counter[str]()
    with tempfile.TemporaryDirectory(prefix="madkv-flips-") as name:
        for done in range(0, flips, FLIPS_PER_LOG):
            counts += flip_bits(Path(name), random, min(FLIPS_PER_LOG, flips - done))
    return counts


def main(flips: int, seed: int) -> int:
    """Run the flips and return the exit status."""
    counts = count_outcomes(flips, seed)
    print(*(f"{name}={counts[name]}" for name in OUTCOMES))
    return 1 if counts["silent"] else 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int((sys.argv[2:] or ["1"])[0])))
