"""Simulates clusters whose clients transfer money between partitions, optionally with a mutation.

    python -m tests.simulation.coordinating FIRST COUNT [MUTATION]

It stops at the first seed that violates a guarantee, and prints the violation.
"""

import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred

from madkv.server import watches
from madkv.server.commands import gets, scans
from madkv.server.commands.gets import Gets
from madkv.server.txn.recovery import OtherPartitions
from madkv.server.txn.resolve import Resolver
from madkv.state.prepared import PreparedTransactions
from madkv.wire.two_phase import QUERY_STATUS
from tools.sim.coordination import ACCOUNTS, CoordinationSimulation, Worker
from tools.sim.logs import silence_logs

_answer, _settle = Gets.values_answer, OtherPartitions.settle


def _read_on(self: Any, keys: Any, began: Any, tag: Any, get: Any, fields: Any = b"", blocked: Any = ()) -> Any:
    return _answer(self, keys, began, tag, get, fields)


async def _settle_without_asking(self: Any, partition: int, steps: Any, owner: bytes = b"") -> bytes:
    return bytes(len(steps)) if steps[0][0] == QUERY_STATUS else await _settle(self, partition, steps, owner)


class Bank(CoordinationSimulation):
    """Three partitions whose clients run only transfers and audits."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        for worker in self.loops:
            if isinstance(worker, Worker):
                replaced: Any = worker
                replaced._begin_call = partial(self._begin_call, worker)

    def _shape(self) -> tuple[int, int, int]:
        return 3, 1, 1

    def _begin_call(self, worker: Worker) -> None:
        rng = self.world.rng
        work: Any = rng.choices((worker._transfer, worker._audit), (2, 1))[0]
        make = partial(work, worker._host.client)
        worker._wait_for(work.__name__, rng.choice(ACCOUNTS), lambda: Deferred.fromCoroutine(make()))


MUTATIONS: dict[str, list[tuple[Any, str, Callable[..., Any]]]] = {
    "reads ignore prepared transactions": [
        (gets, "check_free", lambda *_: None),
        (scans, "check_free", lambda *_: None),
        (watches, "check_free", lambda *_: None),
        (Gets, "values_answer", _read_on),
        (Resolver, "undecided", lambda *_: None),
        (Resolver, "value_of", lambda self, key, get: get(key)),
    ],
    "validation ignores prepared transactions": [(PreparedTransactions, "conflict", lambda *_: None)],
    "participants abort unilaterally": [(OtherPartitions, "settle", _settle_without_asking)],
    "no commit record is kept": [(PreparedTransactions, "decide", lambda *_: None)],
}


def main(first: int, count: int, mutation: str = "") -> int:
    """Run the seeds. Return the exit status: 1 if one failed."""
    for place, name, wrong in MUTATIONS[mutation] if mutation else []:
        setattr(place, name, wrong)
    silence_logs()
    counts: Counter[str] = Counter()
    for seed in range(first, first + count):
        try:
            counts += Bank(seed).run(seed).counts
        except Exception as error:
            print(f"seed {seed} FAILED: {type(error).__name__}: {error}")
            return 1
    print({name: number for name, number in counts.items() if name.startswith("coordination")})
    return 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:3]), *sys.argv[3:]))
