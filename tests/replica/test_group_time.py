"""Group time and leases: time advances while idle and across elections, but not while the leader is paused."""

from typing import Any

from madkv.levels import LATEST
from madkv.raft.bounds import HEARTBEAT_TICKS
from madkv.replica import interfaces
from madkv.state.operations import RaiseLevel
from madkv.wire.transactions import Change, ReadSet, decode_number, encode_number, encode_transaction
from madkv.wire.writes import GRANT, RENEW, TRANSACT, single
from tests.replica.stepped import TICK_SECONDS, Group, ReplicaTestCase, SteppedReplica

TTL_SECONDS = 5


class GroupTimeTest(ReplicaTestCase):
    """A group whose key `k` is attached to a lease with a TTL of 5 s."""

    def begin(self, count: int) -> tuple[Group, SteppedReplica]:
        group = self.make(count)
        leader = group.elect(0)
        self.execute(group, leader, RaiseLevel(LATEST))
        self.lease = decode_number(self.execute(group, leader, single(GRANT, b"k", encode_number(1000 * TTL_SECONDS))))
        value = encode_transaction(ReadSet(), [Change(b"k", b"v", self.lease)])
        self.execute(group, leader, single(TRANSACT, b"k", value))
        self.granted = group.clock.seconds()
        return group, leader

    def execute(self, group: Group, leader: SteppedReplica, operation: Any) -> Any:
        answers = leader.propose(operation)
        group.settle()
        return answers[0]

    def renew(self, group: Group, leader: SteppedReplica) -> Any:
        return self.execute(group, leader, single(RENEW, b"k", encode_number(self.lease)))

    def seconds_lived(self, group: Group, leader: SteppedReplica) -> float:
        """Wait until the key has expired. Return the seconds since its lease was granted."""
        group.until(lambda: leader.pairs.get(b"k") is None)
        lived: float = group.clock.seconds() - self.granted
        return lived

    def test_a_lease_expires_without_any_request(self) -> None:
        group, leader = self.begin(3)
        entries = leader.replica.core.log.last_index
        lived = self.seconds_lived(group, leader)
        self.assertTrue(TTL_SECONDS < lived < TTL_SECONDS + 3 * TICK_SECONDS, lived)
        self.assertLessEqual(leader.replica.core.log.last_index - entries, TTL_SECONDS + 1, "one entry each second")
        group.tick(HEARTBEAT_TICKS)
        self.assertEqual([machine.pairs.get(b"k") for machine in group.machines], [None] * 3)
        entries = leader.replica.core.log.last_index
        group.tick(30)
        self.assertEqual(leader.replica.core.log.last_index, entries, "without leases there is nothing to log")

    def test_15_000_keys_expire_within_a_second(self) -> None:
        """Key `k` was attached to the lease first, and is deleted last."""
        group, leader = self.begin(1)
        value = encode_transaction(ReadSet(), [Change(b"%d" % number, b"", self.lease) for number in range(15_000)])
        self.execute(group, leader, single(TRANSACT, b"k", value))
        ticks = (self.seconds_lived(group, leader) - TTL_SECONDS) / TICK_SECONDS
        self.assertLess(ticks * interfaces.TICK_SECONDS, 1, "with the ticks of a server")

    def test_a_new_leader_resumes_from_the_last_timestamp(self) -> None:
        """An election neither shortens a lease nor restarts its TTL."""
        group, leader = self.begin(3)
        group.tick(35)
        leader.crash()
        began = group.clock.seconds()
        leader = group.elect(1)
        leaderless = group.clock.seconds() - began
        lived = self.seconds_lived(group, leader)
        self.assertTrue(TTL_SECONDS < lived < TTL_SECONDS + 1.5 + leaderless, (lived, leaderless))

    def test_a_new_leaders_clock_is_never_behind_its_own_entries(self) -> None:
        """It stamps an entry before its no-op is applied, at which point it resumes from an older timestamp."""
        group, leader = self.begin(3)
        leader.crash()
        _, leader, follower = group.machines
        follower.disk.is_fast = False
        group.until(lambda: leader.replica.leads, follower.disk)
        group.tick(2)
        leader.propose(single(RENEW, b"k", encode_number(self.lease)))
        follower.disk.is_fast = True
        group.settle()
        self.assertGreaterEqual(leader.replica.now_ms(), leader.replica.state_machine.time_ms)

    def test_a_paused_leader_handles_renewals_first(self) -> None:
        """Renewals are queued in the leader's sockets. No lease expires before they are handled, whether timers or
        sockets are served first.
        """
        for ticks_first in (False, True):
            group, leader = self.begin(1)
            group.tick(35)
            if ticks_first:
                group.clock.advance(60)
            else:
                group.clock.rightNow += 60
            self.assertIs(self.renew(group, leader), True)
            self.granted = group.clock.seconds()
            self.assertGreater(self.seconds_lived(group, leader), TTL_SECONDS)

    def test_a_repeatedly_paused_leader_still_expires_leases(self) -> None:
        """This happens on an overloaded machine. Only the excess of each pause is discounted."""
        group, leader = self.begin(1)
        while leader.pairs.get(b"k") is not None and group.clock.seconds() < self.granted + 100:
            group.clock.advance(0.6)
            group.settle()
        self.assertLess(group.clock.seconds() - self.granted, 2 * TTL_SECONDS + 3)

    def test_an_isolated_leader_expires_nothing(self) -> None:
        """The leader's clock keeps running, but the others may have renewed the lease. It appends only one Tick."""
        group, deposed = self.begin(3)
        entries = deposed.replica.core.log.last_index
        group.isolated.add(0)
        leader = group.elect(1)
        for _ in range(10):
            self.assertIs(self.renew(group, leader), True)
            group.tick(10)
        self.assertEqual(deposed.replica.state_machine.visible.get(b"k"), b"v")
        self.assertLessEqual(deposed.replica.core.log.last_index, entries + 1)
        group.isolated.clear()
        group.tick(20)
        self.assertGreater(deposed.replica.state_machine.last_applied, entries + 1)
        self.assertEqual(deposed.replica.state_machine.visible.get(b"k"), b"v")
