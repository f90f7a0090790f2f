"""A few random schedules. `./justw sim::run N kind=schedules` runs more, and `./justw sim::replay` shows one.

`python -m tests.raft.test_random_schedules FIRST [LAST]` runs those of that kind from its FIRST on.
"""

import sys
from collections import Counter
from random import Random

from twisted.trial.unittest import SynchronousTestCase

from madkv.raft.configuration import Configuration
from tests import SEED
from tests.raft.group import Group, members
from tools.sim.cores.recovery import check_recovery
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

    def test_the_check_of_recovery_spares_a_member_that_a_pending_change_needs(self) -> None:
        """The learner's reply waits for its disk. If it were cut off now, the reply would still make it a voter."""
        for seed in range(20):
            group = Group(2, learners=[2])
            leader = group.elect(1, lambda message: False)
            leader.core.leading.request_configuration(Configuration(members(1, 2)))
            for message in leader.drain():
                group.deliver(message)
            check_recovery(group, Random(seed))
            self.assertEqual(leader.core.configuration.voters, members(1, 2))


if __name__ == "__main__":
    first = int(sys.argv[1])
    print(run(first, int(sys.argv[2]) if len(sys.argv) > 2 else first + 1))
