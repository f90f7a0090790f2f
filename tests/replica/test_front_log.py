"""When a replica absorbs its front log, and what it does and says after a tear."""

from twisted.logger import Logger, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from madkv.model.node_id import parse_node
from madkv.raft.bounds import DEFAULT_BOUNDS, ELECTION_TICKS
from madkv.replica.disk_work import ABSORB_SECONDS
from madkv.replica.doubt_watch import REPORTED_SECONDS, DoubtWatch
from madkv.replica.interfaces import Tuning
from madkv.state.operations import OpenSession
from madkv.status.health import ailments
from madkv.status.warnings import warnings
from tests.replica.stepped import TICK_SECONDS, Group
from tools.sim.fake_front_log import NEWER

ABSORB_TICKS = round(ABSORB_SECONDS / TICK_SECONDS)


def write(group: Group) -> None:
    group.machines[0].propose(OpenSession(b"%016d" % len(group.delivered)))
    group.tick(2)


def started(count: int) -> Group:
    group = Group(count, Tuning(tick_seconds=TICK_SECONDS))
    group.elect(0)
    group.tick(2)
    write(group)
    return group


class AbsorbTest(SynchronousTestCase):
    def test_an_idle_group_absorbs_its_front_logs_within_seconds(self) -> None:
        for count in 1, 3:
            group = started(count)
            self.assertTrue(all(machine.storage.has_front_entries for machine in group.machines))
            group.tick(2 * ABSORB_TICKS + 1)
            self.assertFalse(any(machine.storage.has_front_entries for machine in group.machines))

    def test_steady_writes_do_not_wait_for_that(self) -> None:
        group = started(1)
        records = len(group.machines[0].disk_image.front.records)
        for _ in range(8):
            group.tick(ABSORB_TICKS // 2)
            write(group)
        self.assertEqual(len(group.machines[0].disk_image.front.records), records + 8)


class TearTest(SynchronousTestCase):
    def setUp(self) -> None:
        self.lines = []
        self.patch(DoubtWatch, "log", Logger(observer=lambda event: self.lines.append(formatEvent(event))))
        group = self.group = started(3)
        self.torn = group.machines[1]
        for machine in group.machines:
            machine.crash()
        self.torn.disk_image.front.damage(NEWER, loses_last_record=True)
        group.isolated = {0}
        for machine in group.machines:
            machine.start()

    def statuses(self) -> dict:
        return {parse_node("s0.1"): self.torn.replica.doubt_watch.facts}

    def has_leader(self) -> bool:
        return any(machine.replica.leads for machine in self.group.machines)

    def test_the_doubt_survives_a_restart_and_ends_with_a_leader(self) -> None:
        self.group.tick(3 * ELECTION_TICKS)
        self.torn.crash()
        self.torn.start()
        self.group.tick(3 * ELECTION_TICKS)
        self.assertFalse(self.has_leader())
        self.group.isolated = set()
        self.group.tick(2 * ELECTION_TICKS)
        self.assertFalse(self.torn.disk_image.doubts_log)
        self.assertEqual(self.torn.replica.doubt_watch.facts, {})

    def test_a_short_wait_is_not_reported(self) -> None:
        self.group.tick(ELECTION_TICKS)
        self.group.isolated = set()
        self.group.tick(4 * ELECTION_TICKS)
        self.assertEqual((self.has_leader(), self.lines), (True, []))

    def test_a_long_wait_and_its_timeout_are_in_the_log_and_the_status(self) -> None:
        self.group.tick(4 * ELECTION_TICKS)
        self.assertRegex(self.lines.pop(), "^replica 1 has had a torn front file.* up to 122 s for replica 0,")
        self.assertRegex("\n".join(ailments(self.statuses(), None)), "s0.1 has had a torn .* 12. s more for s0.0,")
        self.group.tick(DEFAULT_BOUNDS.doubt_ticks)
        self.assertTrue(self.has_leader())
        (line,) = self.lines
        self.assertRegex(line, "^replica 1 has waited in vain for replica 0,.* may be lost$")
        (warning,) = warnings(self.statuses())
        self.assertRegex(warning, "^s0.1 gave up waiting for s0.0 .* may be lost$")
        self.group.clock.advance(REPORTED_SECONDS)
        self.assertEqual(warnings(self.statuses()), [])
