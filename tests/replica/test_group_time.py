"""The time of a group with leases: it goes on without calls and over elections, but not while the leader is stopped."""

from typing import Any

from madkv.levels import LATEST
from madkv.raft.bounds import HEARTBEAT_TICKS
from madkv.replica import interfaces
from madkv.state.operations import RaiseLevel
from madkv.wire.transactions import Change, Checks, decode_number, encode_number, encode_transaction
from madkv.wire.writes import GRANT, RENEW, TRANSACT, single
from tests.replica.stepped import TICK_SECONDS, Group, Machine, ReplicaTestCase

LIFE_SECONDS = 5


class GroupTimeTest(ReplicaTestCase):
    """A group with the key `k`, which is bound to a lease of 5 s."""

    def begin(self, count: int) -> tuple[Group, Machine]:
        group = self.make(count)
        leader = group.elect(0)
        self.ask(group, leader, RaiseLevel(LATEST))
        self.lease = decode_number(self.ask(group, leader, single(GRANT, b"k", encode_number(1000 * LIFE_SECONDS))))
        value = encode_transaction(Checks(), [Change(b"k", b"v", self.lease)])
        self.ask(group, leader, single(TRANSACT, b"k", value))
        self.granted = group.clock.seconds()
        return group, leader

    def ask(self, group: Group, leader: Machine, operation: Any) -> Any:
        answers = leader.propose(operation)
        group.settle()
        return answers[0]

    def renew(self, group: Group, leader: Machine) -> Any:
        return self.ask(group, leader, single(RENEW, b"k", encode_number(self.lease)))

    def seconds_lived(self, group: Group, leader: Machine) -> float:
        """Wait until the key is gone; since when it has been there."""
        group.until(lambda: leader.pairs.get(b"k") is None)
        lived: float = group.clock.seconds() - self.granted
        return lived

    def test_a_lease_ends_without_any_call(self) -> None:
        group, leader = self.begin(3)
        entries = leader.replica.core.log.last_index
        lived = self.seconds_lived(group, leader)
        self.assertTrue(LIFE_SECONDS < lived < LIFE_SECONDS + 3 * TICK_SECONDS, lived)
        self.assertLessEqual(leader.replica.core.log.last_index - entries, LIFE_SECONDS + 1, "one entry each second")
        group.tick(HEARTBEAT_TICKS)
        self.assertEqual([machine.pairs.get(b"k") for machine in group.machines], [None] * 3)
        entries = leader.replica.core.log.last_index
        group.tick(30)
        self.assertEqual(leader.replica.core.log.last_index, entries, "without leases there is nothing to log")

    def test_15_000_keys_end_in_a_second(self) -> None:
        """`k` was bound first, and goes last."""
        group, leader = self.begin(1)
        value = encode_transaction(Checks(), [Change(b"%d" % number, b"", self.lease) for number in range(15_000)])
        self.ask(group, leader, single(TRANSACT, b"k", value))
        ticks = (self.seconds_lived(group, leader) - LIFE_SECONDS) / TICK_SECONDS
        self.assertLess(ticks * interfaces.TICK_SECONDS, 1, "with the ticks of a server")

    def test_a_new_leader_goes_on_from_the_last_entry(self) -> None:
        """An election neither shortens a lease nor begins its life again."""
        group, leader = self.begin(3)
        group.tick(35)
        leader.crash()
        began = group.clock.seconds()
        leader = group.elect(1)
        leaderless = group.clock.seconds() - began
        lived = self.seconds_lived(group, leader)
        self.assertTrue(LIFE_SECONDS < lived < LIFE_SECONDS + 1.5 + leaderless, (lived, leaderless))

    def test_a_leader_that_was_stopped_takes_renewals_first(self) -> None:
        """They wait in its sockets. Whether its timers or its sockets come first, no lease has ended before."""
        for ticks_first in (False, True):
            group, leader = self.begin(1)
            group.tick(35)
            if ticks_first:
                group.clock.advance(60)
            else:
                group.clock.rightNow += 60
            self.assertIs(self.renew(group, leader), True)
            self.granted = group.clock.seconds()
            self.assertGreater(self.seconds_lived(group, leader), LIFE_SECONDS)

    def test_a_leader_that_is_stopped_again_and_again_ends_leases(self) -> None:
        """As on a machine with too much to do. Each time, only what is longer than usual does not count."""
        group, leader = self.begin(1)
        while leader.pairs.get(b"k") is not None and group.clock.seconds() < self.granted + 100:
            group.clock.advance(0.6)
            group.settle()
        self.assertLess(group.clock.seconds() - self.granted, 2 * LIFE_SECONDS + 3)

    def test_a_leader_that_is_cut_off_ends_nothing(self) -> None:
        """Its clock goes on, but the others may have renewed the lease. And it logs the time only once."""
        group, deposed = self.begin(3)
        entries = deposed.replica.core.log.last_index
        group.cut.add(0)
        leader = group.elect(1)
        for _ in range(10):
            self.assertIs(self.renew(group, leader), True)
            group.tick(10)
        self.assertEqual(deposed.pairs.get(b"k"), b"v")
        self.assertLessEqual(deposed.replica.core.log.last_index, entries + 1)
        group.cut.clear()
        group.tick(20)
        self.assertGreater(deposed.replica.state_machine.last_applied, entries + 1)
        self.assertEqual(deposed.pairs.get(b"k"), b"v")
