"""Applies a group's log in two further processes, whose hashes differ, and compares the results.

Python orders a set of bytes or strings by their hashes, which differ between processes. A state machine that lets this
order reach an outcome or a row makes real replicas disagree. Simulated ones share a process, and so never would.

Each process also checks that a restart would lose nothing. Few simulated crashes meet a state that lasts for only a few
entries, such as a prepared transaction.
"""

import os
import pickle
import subprocess
import sys
import traceback
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any
from zlib import crc32

import attrs

from madkv.levels import SESSION_LIMITS
from madkv.manager.placement import ClusterFSM
from madkv.model.ranges import Ownership
from madkv.raft.messages import EntryKind
from madkv.state.operations import decode
from madkv.state.state_machine import StateMachine
from madkv.storage.memory import MemoryStore
from tools.sim.invariants import Log
from tools.sim.rules.rule import Rule, RuleViolation
from tools.sim.states import decoded_state_of

HASH_SEEDS = 1, 2
TABLES_EVERY = 16
ROWS_EXPIRED_MAX = 3
"""With a low limit, it matters which sessions expire first."""

Payloads = list[bytes | None]
"""A log's operations, with None for the other entries."""


def check_hash_order(log: Log) -> None:
    """Check the known start of a group's log. Raises RuleViolation if the two processes disagree."""
    payloads: Payloads = []
    while entry := log.committed.get(len(payloads) + 1):
        payloads.append(entry.payload if entry.kind in (EntryKind.OPERATION, EntryKind.LEVEL) else None)
    processes: list[Any] = _processes_of(os.getpid())
    for process in processes:
        pickle.dump((payloads, log.first_ownership), process.stdin)
        process.stdin.flush()
    responses = [pickle.load(process.stdout) for process in processes]
    for response in responses:
        assert not isinstance(response, str), f"another process cannot apply the log of {log.group}: {response}"
    for index, sums in enumerate(zip(*responses, strict=True), 1):
        if len(set(sums)) > 1:
            seeds = " and ".join(map(str, HASH_SEEDS))
            what = f"in {log.group}, entry {index} has different results with PYTHONHASHSEED={seeds}"
            tables = f", or the last {TABLES_EVERY} leave different tables" * _has_tables(index, payloads)
            raise RuleViolation(Rule.HASH_ORDER, what + tables)


def _has_tables(index: int, payloads: Payloads) -> bool:
    return index % TABLES_EVERY == 0 or index == len(payloads)


@cache
def _processes_of(parent: int) -> list["subprocess.Popen[bytes]"]:
    """Start the processes, which exit with their parent. A forked parent gets its own."""
    return [
        subprocess.Popen(
            [sys.executable, "-m", "tools.sim.hash_order"],
            cwd=Path(__file__).resolve().parents[2],
            env=os.environ | {"PYTHONHASHSEED": str(seed)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C is for the parent.
        )
        for seed in HASH_SEEDS
    ]


def _results(payloads: Payloads, first_ownership: Ownership | None) -> Iterator[int]:
    """Yield a checksum for each entry: of its outcome, of what watchers see, and every so often of the tables."""
    results: list[object] = []
    pairs = MemoryStore()
    rows: dict[bytes, bytes | None] = {}
    fsm: Any = ClusterFSM()
    if first_ownership is not None:
        limits = {
            level: attrs.evolve(each, rows_expired_max=ROWS_EXPIRED_MAX) for level, each in SESSION_LIMITS.items()
        }
        fsm = StateMachine(pairs, first_ownership, limits)
        fsm.history.added.append(results.append)
    for index, payload in enumerate(payloads, 1):
        results.append(fsm.skip(index) if payload is None else fsm.apply(index, *decode(payload)))
        if _has_tables(index, payloads):
            rows |= (changed := fsm.take_changes())
            results += sorted(changed.items()), [*pairs.pairs()], [*pairs.index.pairs()]
            if first_ownership is not None:
                _check_restart(fsm, StateMachine(pairs, first_ownership, limits), rows)
        yield crc32(repr(results).encode())
        results.clear()


def _check_restart(fsm: StateMachine, restarted: StateMachine, rows: dict[bytes, bytes | None]) -> None:
    stored = [(key, row) for key, row in sorted(rows.items()) if row is not None]
    restarted.restore(restarted.decode_rows(stored), fsm.last_applied)
    for saved, part in zip(decoded_state_of(fsm), decoded_state_of(restarted), strict=True):
        assert part == saved, f"a restart after entry {fsm.last_applied} would turn {saved} into {part}"


def main() -> None:
    """Answer the parent's requests until it exits: with the checksums, or with an error."""
    with suppress(EOFError, BrokenPipeError):
        while True:
            request = pickle.load(sys.stdin.buffer)
            response: list[int] | str
            try:
                response = [*_results(*request)]
            except Exception:
                response = traceback.format_exc()
            pickle.dump(response, sys.stdout.buffer)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
