"""Managers agree on a first configuration, whatever the order in which they start, crash and restart."""

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionLost, ConnectionRefusedError
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from madkv.errors import Busy, InvalidArgument, MadKVError, NotLeader, ProtocolError, Rejected
from madkv.manager.bootstrap import POLL_SECONDS, Bootstrap, IntroduceRequest, IntroduceResponse
from madkv.manager.cluster_state import cluster_id
from madkv.model.settings import Settings
from madkv.raft.configuration import Configuration, Member
from madkv.wire.boxes import Box, parse_boxes

SETTINGS = Settings(1, (("a", 1), ("b", 2)))
OTHER = Settings(1, (("a", 1),))


def disk(number: int) -> bytes:
    return b"%016d" % number


def group(*disks: int) -> Configuration:
    return Configuration(frozenset(Member(replica, disk(number)) for replica, number in enumerate(disks)))


class Manager:
    """A simulated manager: down, bootstrapping, or with its first configuration on disk."""

    def __init__(self, world: "World", replica: int, disk_number: int, its_settings: Settings, count: int) -> None:
        self.world = world
        self.replica = replica
        self.disk_number = disk_number
        self.settings = its_settings
        self.ports = tuple(range(1, count + 1))
        self.bootstrap: Bootstrap | None = None
        self.first: Configuration | None = None
        self.failed: list[str] = []
        self.is_up = False
        self.is_vacant = False
        """Whether the group has retired replica 1's disk."""

    @property
    def member(self) -> Member:
        return Member(self.replica, disk(self.disk_number))

    def start(self) -> None:
        assert not self.is_up
        self.is_up = True
        if self.first is None:
            self.bootstrap = Bootstrap(
                clock=self.world.clock,
                me=self.member,
                settings=self.settings,
                ports=self.ports,
                send=self.ask,
                decided=self.decided,
                failed=self.fail,
            )
            self.bootstrap.start()

    def crash(self) -> None:
        """Lose all volatile state. The disk id survives."""
        self.is_up = False
        if self.bootstrap is not None:
            self.bootstrap.stop()
            self.bootstrap = None

    def wipe(self) -> None:
        self.crash()
        self.first = None
        self.disk_number += 10

    def ask(self, peer: int, request: IntroduceRequest) -> Deferred[IntroduceResponse]:
        return self.world.deliver(peer, request)

    def decided(self, first: Configuration) -> None:
        assert self.first is None
        self.first = first
        self.bootstrap = None

    def fail(self, why: str) -> None:
        self.failed.append(why)
        self.crash()

    def answer(self, request: IntroduceRequest) -> IntroduceResponse:
        if self.bootstrap is not None:
            return self.bootstrap.respond(request)
        assert self.first is not None
        if request.member in self.first.voters or self.is_vacant:
            return IntroduceResponse(self.member, Configuration(frozenset()), self.first)
        raise Rejected("m.1 is registered on another disk")


class World:
    """Managers on a network with latency."""

    def __init__(self, count: int = 3, seconds: Callable[[], float] = lambda: 0.0) -> None:
        self.clock = Clock()
        self.seconds = seconds
        self.managers = {replica: Manager(self, replica, replica, SETTINGS, count) for replica in range(count)}

    def deliver(self, peer: int, request: IntroduceRequest) -> Deferred[IntroduceResponse]:
        there, back = self.seconds(), self.seconds()
        if not there and not back:
            try:
                return succeed(self.answer_of(peer, request))
            except (MadKVError, ConnectionRefusedError, ConnectionLost) as error:
                return fail(error)
        answered: Deferred[IntroduceResponse] = Deferred()

        def arrives() -> None:
            try:
                answer = self.answer_of(peer, request)
            except (MadKVError, ConnectionRefusedError, ConnectionLost) as error:
                self.clock.callLater(back, give, error)
            else:
                self.clock.callLater(back, give, answer)

        def give(result: object) -> None:
            if not answered.called:
                (answered.errback if isinstance(result, Exception) else answered.callback)(result)

        self.clock.callLater(there, arrives)
        return answered

    def answer_of(self, peer: int, request: IntroduceRequest) -> IntroduceResponse:
        manager = self.managers[peer]
        if not manager.is_up:
            raise ConnectionRefusedError
        answer = manager.answer(request)
        if not manager.is_up:
            raise ConnectionLost
        return answer

    def start(self, *replicas: int) -> None:
        for replica in replicas:
            self.managers[replica].start()

    def run(self, seconds: float = 2.0) -> None:
        for _ in range(int(seconds / 0.05)):
            self.clock.advance(0.05)

    @property
    def first_configurations(self) -> list[Configuration | None]:
        return [manager.first for manager in self.managers.values()]

    def stop(self) -> None:
        for manager in self.managers.values():
            manager.crash()


class BootstrapTest(SynchronousTestCase):
    def world(self, count: int = 3) -> World:
        world = World(count)
        self.addCleanup(self.assertEqual, world.clock.getDelayedCalls(), [])
        self.addCleanup(world.stop)
        return world

    def test_a_sole_manager_decides_immediately(self) -> None:
        world = self.world(1)
        world.start(0)
        self.assertEqual(world.first_configurations, [group(0)])

    def test_all_managers_agree(self) -> None:
        world = self.world()
        world.start(2, 0, 1)
        world.run()
        self.assertEqual(world.first_configurations, [group(0, 1, 2)] * 3)

    @pytest.mark.gate
    def test_bootstrap_waits_for_a_late_manager(self) -> None:
        world = self.world()
        world.start(0, 1)
        world.run(300)
        self.assertEqual(world.first_configurations, [None] * 3)
        world.start(2)
        world.run()
        self.assertEqual(world.first_configurations, [group(0, 1, 2)] * 3)

    def test_a_crash_before_the_decision_is_tolerated(self) -> None:
        """The manager restarts with the same disk id, and bootstrap completes."""
        world = self.world()
        world.start(0, 1)
        world.run()
        world.managers[0].crash()
        world.start(2)
        world.run()
        self.assertEqual(world.first_configurations, [None] * 3)
        world.start(0)
        world.run()
        self.assertEqual(world.first_configurations, [group(0, 1, 2)] * 3)

    def test_a_crash_after_the_decision_is_tolerated(self) -> None:
        """The others opened their stores before this manager did, so it learns the first configuration from them."""
        world = self.world()
        world.start(0, 1, 2)
        world.run()
        late = world.managers[2]
        late.crash()
        late.first = None  # as if it had crashed before its store was durable
        late.start()
        self.assertEqual(late.first, group(0, 1, 2))

    def test_a_disk_lost_during_bootstrap_does_not_lead_to_two_first_configurations(self) -> None:
        """Manager 0 has heard from all peers, but manager 1 loses its disk before manager 2 hears from it. Only one
        group may form.
        """
        world = self.world()
        world.start(0, 1)
        world.run()
        world.managers[1].wipe()
        world.start(2)
        world.run()
        self.assertEqual(world.first_configurations, [None] * 3)
        world.start(1)
        world.run()
        self.assertEqual(world.first_configurations, [group(0, 11, 2)] * 3)

    def test_an_empty_disk_is_rejected_without_a_vacancy(self) -> None:
        world = self.world()
        world.start(0, 1, 2)
        world.run()
        empty = world.managers[1]
        empty.wipe()
        empty.start()
        self.assertEqual(empty.failed, ["m.1 is registered on another disk"])
        self.assertIsNone(empty.first)

    def test_an_empty_disk_replaces_a_retired_one(self) -> None:
        """The new disk starts from a first configuration that excludes it, so it cannot vote until it is promoted."""
        world = self.world()
        world.start(0, 1, 2)
        world.run()
        empty = world.managers[1]
        empty.wipe()
        for replica in (0, 2):
            world.managers[replica].is_vacant = True
        empty.start()
        self.assertEqual(empty.first, group(0, 1, 2))
        self.assertEqual(empty.failed, [])

    def bootstrap(
        self, clock: Clock, replica: int, ask: Any, decided: Callable[[Configuration], object], ports: Any = (1, 2)
    ) -> Bootstrap:
        return Bootstrap(
            clock=clock,
            me=Member(replica, disk(replica)),
            settings=SETTINGS,
            ports=ports,
            send=ask,
            decided=decided,
            failed=self.fail,
        )

    def test_transient_errors_are_retried(self) -> None:
        for error in (NotLeader("no leader is known"), Busy("about to bootstrap the cluster"), ProtocolError("what?")):
            answers: list[Deferred[IntroduceResponse]] = [
                fail(error),
                succeed(IntroduceResponse(Member(0, disk(0)), group(), group(0, 1, 2))),
            ]
            clock, decided = Clock(), list[Configuration]()
            me = self.bootstrap(clock, 1, lambda *_, them=answers: them.pop(0), decided.append)
            me.start()
            self.assertEqual(decided, [])
            clock.advance(POLL_SECONDS)
            self.assertEqual(decided, [group(0, 1, 2)])
            self.assertEqual(clock.getDelayedCalls(), [])

    def test_one_request_is_outstanding_per_peer(self) -> None:
        clock, asked = Clock(), list[int]()

        def ask(peer: int, request: IntroduceRequest) -> Deferred[IntroduceResponse]:
            asked.append(peer)
            return Deferred()

        me = self.bootstrap(clock, 0, ask, self.fail, (1, 2, 3))
        me.start()
        clock.advance(60)
        self.assertEqual(asked, [1, 2])
        me.stop()
        self.assertEqual(clock.getDelayedCalls(), [])

    def test_unexpected_errors_are_logged(self) -> None:
        clock = Clock()
        me = self.bootstrap(clock, 0, lambda peer, request: fail(ZeroDivisionError()), self.fail)
        me.start()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        clock.advance(POLL_SECONDS)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        me.stop()


class SettingsTest(SynchronousTestCase):
    """When two managers conflict, the one that started later exits and the other keeps waiting."""

    def two(self, first: int, second: int) -> World:
        world = World(3)
        self.addCleanup(world.stop)
        world.managers[second].settings = OTHER
        world.start(first)
        world.run()
        world.start(second)
        world.run()
        return world

    def test_the_later_manager_exits_as_requester(self) -> None:
        world = self.two(0, 1)
        self.assertEqual(world.managers[1].failed, ["m.1 was started with 1 --servers, not 2 as on m.0"])
        self.assertEqual(world.managers[0].failed, [])
        self.assertTrue(world.managers[0].is_up)

    def test_the_later_manager_exits_as_responder(self) -> None:
        world = World(2)
        self.addCleanup(world.stop)
        old, new = world.managers.values()
        new.settings = OTHER
        old.start()
        world.run()
        new.is_up = True
        new.bootstrap = Bootstrap(
            clock=world.clock,
            me=new.member,
            settings=OTHER,
            ports=(1, 2),
            send=lambda peer, request: Deferred(),
            decided=new.decided,
            failed=new.fail,
        )
        new.bootstrap.start()
        world.run()
        self.assertEqual(
            new.failed,
            [
                "m.0, which was started earlier, has different settings: m.0 was started "
                "with 2 --servers, not 1 as on m.1"
            ],
        )
        self.assertTrue(old.is_up)
        new.settings = SETTINGS
        new.start()
        world.run()
        self.assertEqual(world.first_configurations, [group(0, 1)] * 2)

    def test_a_different_manager_count_is_rejected(self) -> None:
        world = World(3)
        self.addCleanup(world.stop)
        world.start(0)
        world.run()
        request = IntroduceRequest(Member(1, disk(1)), (1, 2, 3, 4, 5), 0, SETTINGS)
        error = self.assertRaises(Rejected, world.managers[0].answer, request)
        self.assertEqual(str(error), "m.1 has --peers for 5 managers, m.0 for 3")
        request = IntroduceRequest(Member(3, disk(1)), (1, 2, 3), 0, SETTINGS)
        error = self.assertRaises(Rejected, world.managers[0].answer, request)
        self.assertEqual(str(error), "m.3 is not one of 3 managers: numbers start at 0")

    def test_invalid_replica_numbers_leave_no_state(self) -> None:
        world = World(3)
        self.addCleanup(world.stop)
        world.start(0)
        for number in range(3, 1000):
            self.assertRaises(
                Rejected, world.managers[0].answer, IntroduceRequest(Member(number, disk(1)), (1, 2, 3), 0, SETTINGS)
            )
        bootstrap = world.managers[0].bootstrap
        assert bootstrap is not None
        self.assertLessEqual(bootstrap._failures._logged.keys(), {1, 2})

    def test_a_different_port_is_rejected(self) -> None:
        world = World(3)
        self.addCleanup(world.stop)
        world.start(0)
        world.run()
        world.managers[1].ports = (1, 2, 9)
        world.start(1)
        world.run()
        line = "m.1 was started with port 9 for m.2 in --peers, m.0 with port 3 for m.2 in --peers"
        self.assertEqual(world.managers[1].failed, [line])
        self.assertTrue(world.managers[0].is_up)

    def test_a_duplicate_replica_number_is_rejected(self) -> None:
        world = World(3)
        self.addCleanup(world.stop)
        world.start(0)
        world.run()
        error = self.assertRaises(
            Rejected, world.managers[0].answer, IntroduceRequest(Member(0, disk(9)), (1, 2, 3), 0, SETTINGS)
        )
        self.assertEqual(str(error), "m.0 exists already: two managers have the same --replica")

    def test_misordered_peers_are_rejected(self) -> None:
        failed: list[str] = []
        answer = IntroduceResponse(Member(2, disk(2)), group())
        me = Bootstrap(
            clock=Clock(),
            me=Member(0, disk(0)),
            settings=SETTINGS,
            ports=(1, 2, 3),
            send=lambda peer, request: succeed(answer),
            decided=self.fail,
            failed=failed.append,
        )
        me.start()
        self.assertEqual(failed, ["m.2 answers at the address of m.1: see the order of --peers"])


class AgreementTest(SynchronousTestCase):
    """Safety: no two managers decide on different groups. Liveness: once faults stop, all of them decide."""

    @pytest.mark.gate
    @settings(max_examples=40)
    @given(st.randoms(use_true_random=False), st.sampled_from([2, 3, 5]))
    def test_agreement_under_crashes_restarts_and_lost_disks(self, random: object, count: int) -> None:
        chance: Callable[[], float] = random.random  # type: ignore[attr-defined]
        world = World(count, lambda: chance() * 0.6)
        begun: set[Configuration] = set()
        for _ in range(60):
            manager = world.managers[int(chance() * count)]
            if manager.first is None:  # a manager with a store has finished bootstrapping
                if not manager.is_up:
                    manager.start()
                elif chance() < 0.3:
                    manager.crash()
                elif chance() < 0.2:
                    manager.wipe()
            world.run(chance())
            begun.update(first for first in world.first_configurations if first is not None)
            self.assertLess(len(begun), 2)
        for manager in world.managers.values():
            if not manager.is_up and not manager.failed:
                manager.start()
        world.run(10)
        begun.update(first for first in world.first_configurations if first is not None)
        self.assertEqual(len(begun), 1)
        (first,) = begun
        for manager in world.managers.values():
            # A disk that was wiped after the others decided is rejected, since the old one must be retired first.
            self.assertEqual(manager.first is None, bool(manager.failed))
            self.assertEqual(manager.first is None, manager.member not in first.voters)
        world.stop()


class WireTest(SynchronousTestCase):
    def box(self, fields: bytes) -> Box:
        boxes: list[Box] = []
        parse_boxes(fields + b"\0\0", boxes)
        return boxes[0]

    def test_request_and_response_round_trip(self) -> None:
        request = IntroduceRequest(Member(1, disk(1)), (1, 2, 3), 1234, SETTINGS)
        self.assertEqual(IntroduceRequest.read(self.box(request.fields())), request)
        for answer in (
            IntroduceResponse(Member(1, disk(1)), group(0, 1)),
            IntroduceResponse(Member(1, disk(1)), group(), group(0, 1, 2)),
        ):
            box = self.box(answer.fields())
            self.assertEqual(IntroduceResponse.read(box), answer)
            self.assertEqual(box[b"cluster"], cluster_id(answer.first).encode() if answer.first else b"")

    def test_malformed_fields_are_rejected(self) -> None:
        good = self.box(IntroduceRequest(Member(1, disk(1)), (1, 2, 3), 1234, SETTINGS).fields())
        for name in good:
            for wrong in (None, b"\xff"):
                box = {key: value for key, value in {**good, name: wrong}.items() if value is not None}
                self.assertRaises(InvalidArgument, IntroduceRequest.read, box)
        good = self.box(IntroduceResponse(Member(1, disk(1)), group(0), group(0)).fields())
        for name in (b"replica", b"seen", b"first"):
            self.assertRaises(ProtocolError, IntroduceResponse.read, {**good, name: b"\xff"})
        self.assertRaises(ProtocolError, IntroduceResponse.read, {})
