"""A few random schedules. `./justw sim::run N kind=schedules` runs more, and `./justw sim::replay` shows one.

`python -m tests.raft.test_random_schedules FIRST [LAST]` runs those of that kind from its FIRST on.
"""

import sys
from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from tests import SEED
from tools.sim.cores.schedule import MUST_HAPPEN, Schedule
from tools.sim.seeds import SCHEDULES_FIRST

SEEDS = 120


def run(first: int, last: int) -> Counter[str]:
    counted: Counter[str] = Counter()
    for seed in range(SCHEDULES_FIRST + first, SCHEDULES_FIRST + last):
        try:
            counted += Schedule(seed).run(seed).counts
        except Exception as error:
            error.add_note(f"./justw sim::replay {seed}")
            raise
    return counted


class RandomSchedulesTest(SynchronousTestCase):
    def test_random_schedules_preserve_safety_and_liveness(self) -> None:
        self.assertEqual(set(MUST_HAPPEN) - set(run(SEED * SEEDS, (SEED + 1) * SEEDS)), set())


if __name__ == "__main__":
    first = int(sys.argv[1])
    print(run(first, int(sys.argv[2]) if len(sys.argv) > 2 else first + 1))
