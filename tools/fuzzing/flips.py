"""Flips single bits in the used pages of a replica's data file, and checks the reads and writes that follow.

    python -m tools.fuzzing.flips FLIPS [SEED]

Every other flip is in a store that also has long values. The output counts, for the flips in a stored key or value and
for all others, how many were `harmless`, were `detected`, `crashed` the process, or gave a `wrong` answer. The exit
status is 1 if a flip in a key or a value gave a wrong answer or crashed.
"""

import os
import re
import signal
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

from twisted.internet.task import Clock

from madkv.errors import MadKVError
from madkv.levels import LATEST
from madkv.raft.configuration import Configuration
from madkv.state.operations import RaiseLevel
from madkv.state.state_machine import StateMachine
from madkv.storage import data_file
from madkv.storage.directory.directory import DATA_FILE, Directory
from madkv.storage.durable import DurableStorage
from madkv.storage.records import CHECKSUM_BYTES, Damaged, seal
from madkv.wire.transactions import encode_addition, encode_expiring
from madkv.wire.writes import ADD, DELETE, PUT, PUT_FOR, single
from tools.fixtures.replicas import ME, Alone
from tools.storage.flips import flipped
from tools.storage.writer import FILE_AHEAD_BYTES

KEYS = [b"stock/%04d" % number for number in range(600)]
OUTCOMES = ("harmless", "detected", "wrong")
SECONDS_MAX = 60
"""A damaged page can make LMDB loop. That counts as a crash."""


def started(path: Path) -> Alone:
    """Start a sole replica, which flushes often."""
    store: Any = DurableStorage(Directory(path, "c", "s0", ME.disk), Configuration(frozenset({ME})), sync=False)
    return Alone(Clock(), StateMachine, store, flush_rows=50)


def write(alone: Alone, kind: int, key: bytes, value: bytes = b"") -> str:
    """Make a write, and return its outcome."""
    outcomes: list[object] = []
    alone.replica.propose(single(kind, key, value), outcomes.append)
    if alone.storage.damage:  # The write or its flush has stopped the replica.
        raise Damaged(alone.storage.damage)
    return repr(outcomes)


def make(path: Path, has_long_values: bool) -> set[int]:
    """Create a compacted store of counters, some with a TTL. Return the offsets of its keys, checksums and values."""
    alone, random = started(path), Random(0)
    alone.replica.propose(RaiseLevel(LATEST), lambda _: None)
    for number, key in enumerate(random.sample(KEYS, 400)):
        value = b"%d" % random.randrange(10**15)
        if number % 4:
            write(alone, PUT, key, value)
            write(alone, PUT, key + b"/text", random.randbytes(5000 if has_long_values and number % 50 == 1 else 100))
        else:
            write(alone, PUT_FOR, key, encode_expiring(value, 10**9))
    alone.replica.halt()
    store: Any = alone.storage
    store.trim_log(0)
    records = [*store.walk(), *store.rows(b"")]
    store.file.environment.copy(str(copy := Path(tempfile.mkdtemp(dir=path.parent))), compact=True)
    store.close()
    image, offsets = (copy / DATA_FILE).replace(path / DATA_FILE).read_bytes(), set[int]()
    for key, value in records:
        record = seal(key, value)
        beside = re.escape(key) + b"(?=.?" + re.escape(record[:CHECKSUM_BYTES]) + b")"
        for found in re.finditer(re.escape(key) if len(value) > 2000 else beside, image, re.DOTALL):
            offsets.update(range(*found.span()))
        offsets.update(range(at := image.index(record), at + len(record)))
    return offsets


def calls(alone: Alone) -> Iterator[Callable[[], object]]:
    """Yield reads of everything, writes to every key, and the same reads again."""
    visible = alone.fsm.visible

    def reads() -> Iterator[Callable[[], object]]:
        for at, key in enumerate(KEYS):
            yield partial(visible.get, key)
            yield partial(visible.get, key + b"/text")
            yield partial(alone.fsm.deadline_of, key)
            yield lambda key=key, at=at: list(visible.walk(key, key + b"0", at % 2 == 0))  # type: ignore[misc]

    yield from reads()
    for at, key in enumerate(KEYS):
        kind, value = ((ADD, encode_addition(1)), (PUT, b"1"), (DELETE, b""))[at % 3]
        yield partial(write, alone, kind, key, value)
    yield from reads()


def results(path: Path) -> Iterator[object]:
    """Yield each call's result, or Damaged. As in a server, damage stops the replica only if a write meets it."""
    alone = started(path)
    for call in calls(alone):
        try:
            yield call()
        except Damaged:
            yield Damaged
            if isinstance(call, partial) and call.func is write:
                return
            alone.storage.release_reader()
    alone.replica.halt()
    alone.storage.close()


def outcome(path: Path, expected: list[object]) -> str:
    """Make the calls in a child process, and classify the outcome."""
    if (child := os.fork()) == 0:
        found = "harmless"
        os.close(2)  # LMDB prints its failed assertions.
        signal.alarm(SECONDS_MAX)
        try:
            for result, right in zip(results(path), expected, strict=False):
                if result != right:
                    found = "detected" if result is Damaged else "wrong"
                if found == "wrong":
                    break
        except MadKVError:
            found = "detected"
        except BaseException:
            os.abort()
        os._exit(OUTCOMES.index(found))
    _, status = os.waitpid(child, 0)
    return "crashed" if os.WIFSIGNALED(status) else OUTCOMES[os.WEXITSTATUS(status)]


def main(flips: int, seed: int) -> int:
    """Run the flips and return the exit status."""
    data_file.FILE_AHEAD_BYTES = FILE_AHEAD_BYTES
    random, counts = Random(seed), Counter[tuple[bool, str]]()
    for has_long_values in False, True:
        with tempfile.TemporaryDirectory(prefix="madkv-answers-") as name:
            path = Path(name, "store")
            in_records = make(path, has_long_values)
            data = (path / DATA_FILE).read_bytes()
            expected = list(results(path))
            for _ in range((flips + has_long_values) // 2):
                at, bit = random.randrange(len(data)), 1 << random.randrange(8)
                with flipped(path, data, len(data) + FILE_AHEAD_BYTES, at, bit) as copy:
                    counts[at in in_records, outcome(copy, expected)] += 1
    for in_record, title in (True, "in a key or value:"), (False, "elsewhere:"):
        print(title, *(f"{each}={counts[in_record, each]}" for each in (*OUTCOMES, "crashed")))
    return 1 if counts[True, "wrong"] or counts[True, "crashed"] else 0


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), int((sys.argv[2:] or ["1"])[0])))
