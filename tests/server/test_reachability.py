"""What a leader does that clients do not find."""

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import NotLeader, Rejected
from madkv.server.reachability import CLIENTS_MIN, PROBE_SECONDS, ReachabilityCheck


class FindableTest(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.connections = 0
        self.asked: list[int] = []
        self.refusals: dict[int, Exception] = {}
        self.findable = ReachabilityCheck(self.clock, "s0.1", self.transfer, lambda: self.connections)

    async def transfer(self, replica: int) -> int:
        self.asked.append(replica)
        if replica in self.refusals:
            raise self.refusals[replica]
        return 7

    def look(self, missed: str = "", found: tuple[int, ...] = ()) -> bool:
        """Register once; whether the managers were asked."""
        is_asked = self.findable.wants_probe()
        self.findable.answered(missed, found)
        return is_asked

    def test_one_that_is_found_asks_now_and_then(self) -> None:
        self.assertEqual([self.look(), self.look()], [True, False])
        self.clock.advance(PROBE_SECONDS)
        self.assertEqual([self.look(), self.look()], [True, False])
        self.findable.reset()
        self.assertTrue(self.look(), "it leads anew")
        self.assertEqual(self.asked, [])

    def test_one_that_is_missed_twice_hands_over(self) -> None:
        self.look("old:1", (0, 2))
        self.assertEqual(self.asked, [])
        self.look("old:1", (0, 2))
        self.assertEqual(self.asked, [0])

    def test_one_with_many_clients_stays(self) -> None:
        """After an election they may come so fast that no connection is left for the managers."""
        self.look("new:1", (0, 2))
        self.connections = CLIENTS_MIN
        for _ in range(3):
            self.look("new:1", (0, 2))
        self.assertEqual(self.asked, [])

    def test_the_next_one_is_asked_if_one_is_behind(self) -> None:
        self.refusals = {0: Rejected("it is behind")}
        for _ in range(2):
            self.look("old:1", (0, 2))
        self.assertEqual(self.asked, [0, 2])
        self.refusals = {0: NotLeader("another leads by now")}
        self.look("old:1", (0, 2))
        self.assertEqual(self.asked, [0, 2, 0])

    def test_one_stays_if_clients_find_no_other(self) -> None:
        for _ in range(5):
            self.assertTrue(self.look("old:1"))
        self.assertEqual(self.asked, [])
