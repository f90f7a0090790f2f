"""A program of `spreading`, which uses every partition of a growing store and checks its own answers.

    python -m tools.faults.residents ADDRESS NUMBER DIRECTORY

It answers each line on stdin with a line, once every workload has made progress. After `hold`, it keeps a lock on each
side. After `stop`, it checks the final state, writes its history into DIRECTORY, and prints its counts as JSON. It
exits with a traceback at any error other than OutcomeUnknown.
"""

import json
import os
import random
import re
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import count, cycle
from pathlib import Path

from madkv.client.blocking import BlockingClient
from madkv.errors import OutcomeUnknown
from tools.faults.coordinators import ACCOUNTS, FIRST_BALANCE, counted, run_teller, scanned_total, use_resource
from tools.linearizability.history import Kind, Operation, write_history

CUTS = b"35", b"bank/", b"k", b"w", b"web/register/2"
"""The keys at which the store is split. They divide the accounts, and the registers of the gateways under `web/`."""
SIDES = b"0/", b"6/", b"c/", b"l/", b"w/", b"x/"
"""A prefix in each of the resulting partitions."""
LONG_SECONDS, SHORT_SECONDS = 3600.0, 1.0
"""TTLs: one that outlasts a run, and one that expires many times."""
CLOCK_ERROR_SECONDS = 0.05
PAUSE_SECONDS = 0.05
"""The pause after each round, which leaves CPU time for six machines on one host."""


class Resident:
    """The workloads. Each round is a function of a side."""

    def __init__(self, store: BlockingClient, number: int, directory: Path) -> None:
        self._store, self._number, self._directory = store, number, directory
        self._random, self._unique = random.Random(number), count()
        self._history: list[Operation] = []
        self._counts: Counter[str] = Counter()
        self._added: Counter[bytes] = Counter()
        self._unknown_adds: Counter[bytes] = Counter()
        self._short_deadlines: dict[bytes, float] = {}
        self._held: list[Callable[[], None]] = []
        self._releases: list[Callable[[], object]] = []
        self._watched: dict[bytes, bytes] = {}
        self._stopping = threading.Event()
        self._long_deadline = time.monotonic() + LONG_SECONDS
        for side in SIDES:
            store.put(self._key(side, b"long"), b"", seconds=LONG_SECONDS)
        works = [self._register, self._count, self._lock, self._expire]
        self._rounds = [0] * (len(works) + 1)
        self._threads = [_start(partial(self._repeat, work, at)) for at, work in enumerate(works)]
        self._threads.append(_start(self._transfer))
        _start(self._watch)

    def _key(self, side: bytes, name: bytes) -> bytes:
        return b"%bprogram%d/%b" % (side, self._number, name)

    def _is_running(self, at: int) -> bool:
        self._rounds[at] += 1
        return not self._stopping.wait(PAUSE_SECONDS)

    def _repeat(self, work: Callable[[bytes], None], at: int) -> None:
        sides = cycle(SIDES)
        while self._is_running(at):
            try:
                work(next(sides))
            except OutcomeUnknown:
                self._counts["unknown outcomes"] += 1

    def _register(self, side: bytes) -> None:
        store, key, value = self._store, side + b"register", b"%d.%d" % (self._number, next(self._unique))
        calls: list[tuple[Kind, bytes | None, Callable[[], bool | bytes | None]]] = [
            ("GET", None, partial(store.get, key)),
            ("SWAP", value, partial(store.swap, key, value)),
            ("PUT", value, partial(store.put, key, value)),
            ("DELETE", None, partial(store.delete, key)),
        ]
        [(kind, written, call)] = self._random.choices(calls, [3, 3, 1, 1])
        self._history.append(Operation(self._number, kind, key, written, called_ns := time.monotonic_ns(), None))
        result = call()
        self._history[-1] = Operation(self._number, kind, key, written, called_ns, time.monotonic_ns(), result)

    def _count(self, side: bytes) -> None:
        self._unknown_adds[side] += 1
        found = self._store.add(self._key(side, b"count"))
        assert 0 < found - self._added[side] <= self._unknown_adds[side], f"{side!r}: {found} after {self._added[side]}"
        self._added[side], self._unknown_adds[side] = found, 0
        self._counts["increments"] += 1

    def _transfer(self) -> None:
        counts = run_teller(self._store, self._number, partial(self._is_running, -1))
        stored = counted(self._store, self._number)
        assert 0 <= stored - counts["made"] <= counts["unknown"], f"{stored} transfers are stored after {counts}"
        self._counts.update({"transfers": counts["made"], "unknown transfers": counts["unknown"]})

    def _lock(self, side: bytes) -> None:
        (resource := self._directory / f"resource{SIDES.index(side)}").touch()
        with self._store.lock(side + b"lock", seconds=LONG_SECONDS) as lock:
            assert use_resource(resource, lock.token, self._number), f"{side!r}: the token {lock.token} is too low"
        self._counts["locks"] += 1
        if self._held:
            self._held[SIDES.index(side)]()

    def _expire(self, side: bytes) -> None:
        """Check that no key expires early. An outage may delay an expiry."""
        left = self._store.seconds_left(self._key(side, b"long"))
        least = self._long_deadline - time.monotonic() - CLOCK_ERROR_SECONDS
        assert left is not None and least <= left <= LONG_SECONDS, f"{side!r}: {left} s are left, not {least}"
        if self._store.get(key := self._key(side, b"short")) is None:
            early = self._short_deadlines.pop(side, 0) - time.monotonic()
            assert early <= CLOCK_ERROR_SECONDS, f"{key!r} has expired {early} s early"
            deadline = time.monotonic() + SHORT_SECONDS
            self._store.put(key, b"", seconds=SHORT_SECONDS)
            self._short_deadlines[side] = deadline
            self._counts["TTLs"] += 1

    def _watch(self) -> None:
        highest: Counter[bytes] = Counter()
        for key, value in self._store.watch(prefix=b""):
            if key is None:
                self._watched = {}
                self._counts["watch starts"] += 1
            elif value is None:
                assert re.search(b"register|lock|short", key), f"a watch reports that {key!r} was deleted"
                self._watched.pop(key, None)
            else:
                self._watched[key] = value
                if key.endswith(b"/count"):
                    assert int(value) >= highest[key], f"a watch reports {value!r} after {highest[key]} for {key!r}"
                    highest[key] = int(value)

    def hold(self) -> None:
        """Take a lock on each side, and attach a key to its lease. Both must move with their partition."""

        def take(side: bytes) -> Callable[[], None]:
            lock = self._store.lock(self._key(side, b"held/lock"), seconds=LONG_SECONDS).acquire()
            lock.put(attached := self._key(side, b"attached/lock"), b"")

            def check() -> None:
                lock.check()
                holder = self._store.lock_holder(lock.name)
                assert holder is not None and holder[0] == lock.token, f"{lock.name!r} is held by {holder}"
                assert self._store.get(attached) is not None, f"{attached!r} is gone"

            self._releases.append(lock.release)
            return check

        self._held = [take(side) for side in SIDES]

    def await_progress(self) -> None:
        """Wait until every workload has been to every side."""
        wanted = [done + len(SIDES) for done in self._rounds]
        _wait_until(lambda: all(map(int.__ge__, self._rounds, wanted)))

    def stop(self) -> Counter[str]:
        """Check the final state, and return the counts. The caller limits how long that may take."""
        store = self._store
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        assert (total := scanned_total(store)) == FIRST_BALANCE * len(ACCOUNTS), f"the total balance is {total}"
        for release in self._releases:
            release()
        left = store.get_many(self._key(side, name) for side in SIDES for name in (b"held/lock", b"attached/lock"))
        assert all(value is None for value in left.values()), f"released locks have left {left}"
        _wait_until(lambda: all(store.get(self._key(side, b"short")) is None for side in SIDES))
        _wait_until(lambda: dict(store.pairs()) == self._watched.copy())
        write_history(self._directory / f"history{self._number}", {}, self._history)
        return self._counts


def _start(work: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    return thread


def _wait_until(holds: Callable[[], bool]) -> None:
    while not holds():
        time.sleep(PAUSE_SECONDS)  # The conditions have no event to wait on.


def _exit_with_traceback(event: threading.ExceptHookArgs) -> None:
    traceback.print_exception(event.exc_value)
    os._exit(1)


def main(address: str, number: str, directory: str) -> None:
    """Run the workloads, and obey stdin."""
    threading.excepthook = _exit_with_traceback
    resident = Resident(BlockingClient(managers=address, notice=lambda line: None), int(number), Path(directory))
    for line in sys.stdin:
        if line == "hold\n":
            resident.hold()
        resident.await_progress()
        print(json.dumps(resident.stop() if line == "stop\n" else {}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
