"""The router: groups, partition maps, retry order and scan requests."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from madkv.client.core.retry import RetryState, first_try_seconds, jitter_of
from madkv.client.core.router import Router
from madkv.client.core.scan import RangeRead
from madkv.errors import (
    Busy,
    Interrupted,
    InvalidArgument,
    MadKVError,
    NotLeader,
    ProtocolError,
    Rejected,
    WrongPartition,
)
from madkv.limits import (
    ATTEMPT_SECONDS_MAX,
    BUSY_ATTEMPTS_MAX,
    ELECTION_RETRY_SECONDS_MAX,
    ELECTION_RETRY_SECONDS_MIN,
    FIRST_ATTEMPT_SECONDS,
    RETRY_SECONDS_MAX,
    RETRY_SECONDS_MIN,
)
from madkv.model.partitions import MANAGERS, PartitionMap
from madkv.wire import codec
from madkv.wire.boxes import Box, blob, field, parse_boxes
from tests.client.hello import CURRENT_VERSION

SERVERS = [[(f"s{partition}", 1 + replica) for replica in range(3)] for partition in range(2)]

WRONG_TYPES = (3777, None), (b"s:1", None), (("::1", 1, 0, 0), None), (None, ("m", 1)), (None, b"m:1"), (None, [b""])


def answer(fields: bytes) -> Box:
    boxes: list[Box] = []
    parse_boxes(codec.answer(b"1", fields), boxes)
    return boxes[0]


def map_answer(epoch: int, cluster: str = "c0ffee", owners: tuple[int, int] = (0, 1)) -> Box:
    return answer(blob(b"map", PartitionMap(epoch, cluster, [b"", b"m"], list(owners), SERVERS).encode()))


def router_of_a_cluster() -> Router:
    router = Router(None, "m0:1,m1:1,m2:1")
    router.update_map(map_answer(5))
    return router


class MapTests(SynchronousTestCase):
    def test_addresses_are_accepted_in_several_forms_and_invalid_ones_are_refused(self) -> None:
        three = [("m0", 1), ("::1", 2)]
        for managers in ("m0:1,[::1]:2", ["m0:1", "[::1]:2"], three, iter(three)):
            router = Router(None, managers)
            self.assertEqual(router.addresses(MANAGERS), three)
            self.assertIsNone(router.map)
        self.assertIsNotNone(Router("s:1", None).map)
        for server, wrong in ((None, None), ("s:1", "m:1"), (None, ""), (None, []), (None, "m:1,m:1"), ("s", None)):
            self.assertRaises(InvalidArgument, Router, server, wrong)
        for server, wrong in WRONG_TYPES:
            self.assertRaises(InvalidArgument, Router, server, wrong)

    def test_several_addresses_are_those_of_a_cluster(self) -> None:
        router = Router("a:1, b:2", None)
        assert (router.is_single, router.addresses(MANAGERS)) == (False, [("a", 1), ("b", 2)])

    def test_a_newer_epoch_from_a_group_requires_a_map_at_least_as_new(self) -> None:
        router = router_of_a_cluster()
        self.assertFalse(router.needs_newer_map(4))
        self.assertFalse(router.needs_newer_map(5))
        self.assertTrue(router.needs_newer_map(8))
        self.assertTrue(router.needs_newer_map(7), "less is asked for, but that has not come either")
        self.assertRaises(ProtocolError, router.update_map, map_answer(7))
        self.assertEqual(router.map and router.map.epoch, 5)
        router.update_map(map_answer(9, owners=(1, 0)))
        self.assertEqual((router.group_of(b"a"), router.group_of(b"z")), (1, 0))

    def test_an_older_map_is_refused(self) -> None:
        router = router_of_a_cluster()
        self.assertRaises(ProtocolError, router.update_map, map_answer(4))
        router.update_map(map_answer(5))

    def test_a_map_of_another_cluster_is_refused(self) -> None:
        self.assertRaises(Rejected, router_of_a_cluster().update_map, map_answer(6, "another"))

    def test_a_new_store_at_one_of_several_addresses_is_used_last(self) -> None:
        """That machine may have lost its disk."""
        lone = answer(blob(b"map", PartitionMap(1, "empty", [b""], [0], [[("kv0", 1)]]).encode()))
        Router(None, "kv0:1").update_map(lone)
        for second, cluster in ((map_answer(5), "c0ffee"), (lone, "empty")):
            router = Router(None, "kv0:1,kv1:1,kv2:1")
            self.assertRaises(ProtocolError, router.update_map, lone)
            router.update_map(second)
            assert router.map is not None
            self.assertEqual(router.map.cluster, cluster)

    def test_an_answer_without_a_map_is_refused(self) -> None:
        for fields in (b"", blob(b"map", b"what?"), field(b"map", b"") + field(b"map.1", b"")):
            self.assertRaises(ProtocolError, Router(None, "m:1").update_map, answer(fields))

    def test_a_single_server_needs_no_newer_map(self) -> None:
        self.assertFalse(Router("s:1", None).needs_newer_map(9))

    def test_messages_name_nodes_by_role_and_address(self) -> None:
        router = router_of_a_cluster()
        self.assertEqual(router.describe(1, 2), "s1.2 at s1:3")
        self.assertEqual(router.describe(MANAGERS, 1), "the managers at m0:1,m1:1,m2:1")
        self.assertEqual(Router(None, "m:1").describe(MANAGERS, 0), "the manager at m:1")
        self.assertEqual(Router("[::1]:7", None).describe(0, 0), "[::1]:7")

    @given(st.binary(max_size=2), st.binary(max_size=2), st.binary(max_size=2))
    def test_subranges_are_contiguous_and_each_goes_to_its_owner(self, start: bytes, before: bytes, end: bytes) -> None:
        if not start < before <= end:
            return
        router = router_of_a_cluster()
        pieces = router.subranges(start, before, end)
        self.assertEqual(pieces[0][1], start)
        self.assertEqual(pieces[-1][2], before)
        for (_, begin, following), (_, begins_next, _) in pairwise(pieces):
            self.assertTrue(begin < begins_next == following)
        for group, begin, following in pieces:
            self.assertEqual(group, router.group_of(begin))
            assert following is not None
            self.assertLess(begin, following)


class TriesTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.router = router_of_a_cluster()

    def test_a_call_tries_every_replica_before_it_waits(self) -> None:
        tries = RetryState(self.router, 0)
        waits = []
        for _ in range(4):
            asked, seconds = list[int](), 0.0
            while not seconds:
                asked.append(tries.choose())
                seconds = tries.failed(OSError())
            waits.append(seconds)
            self.assertEqual(sorted(asked), [0, 1, 2])
        self.assertEqual(waits[0], RETRY_SECONDS_MIN)
        self.assertTrue(all(later == min(2 * sooner, RETRY_SECONDS_MAX) for sooner, later in pairwise(waits)))

    def test_backoff_is_short_during_an_election(self) -> None:
        """The leader was killed. The others report that there is no leader until one of them is elected."""
        tries = RetryState(self.router, 0)
        waits = []
        for _ in range(15):
            seconds = 0.0
            while not seconds:
                dead = tries.choose() == 0
                seconds = tries.failed(OSError() if dead else NotLeader("nobody leads"))
            waits.append(seconds)
        self.assertEqual((min(waits), max(waits)), (ELECTION_RETRY_SECONDS_MIN, ELECTION_RETRY_SECONDS_MAX))
        self.assertLess(sum(waits[:6]), 0.12)
        self.assertGreater(sum(waits), 1.2)

    def notice_after(self, group: int, *errors: Exception) -> str:
        tries = RetryState(router_of_a_cluster(), group)
        for why in errors:
            tries.choose()
            tries.failed(why)
        return tries.notice(errors[-1])

    def test_a_notice_names_the_replicas_that_a_quorum_lacks(self) -> None:
        down, leaderless = ConnectionRefusedError("refused"), NotLeader("no leader is known")
        electing = self.notice_after(0, down, leaderless, leaderless)
        self.assertEqual(electing, "waiting: partition 0 is electing a leader")
        self.assertEqual(
            self.notice_after(0, down, leaderless, down),
            "waiting: partition 0 has no leader, and s0.0 at s0:1, s0.2 at s0:3 are unreachable: start them, or see "
            "`madkv status`",
        )
        self.assertEqual(self.notice_after(0, down, down, down), "waiting for s0.2 at s0:3: refused")

    def test_a_notice_names_a_leader_that_does_not_answer(self) -> None:
        late, redirect = TimeoutError("late"), NotLeader("it follows", 0)
        for third in (redirect, NotLeader("this server is starting"), OSError("refused")):
            self.assertEqual(
                self.notice_after(0, late, redirect, third),
                "waiting for s0.0 at s0:1: it is the last known leader, but does not answer (late)",
            )

    def test_a_silent_leader_is_not_blamed_once_no_follower_names_it(self) -> None:
        down, redirect, leaderless = OSError("refused"), NotLeader("it follows", 0), NotLeader("no leader is known")
        for later, ending in (
            ((leaderless, down, leaderless), "is electing a leader"),
            ((leaderless, down, down), "start them, or see `madkv status`"),
            ((down, down, down), ": refused"),
            ((Busy("full"),), "s0.2 at s0:3: full"),
        ):
            line = self.notice_after(0, down, redirect, redirect, *later)
            self.assertTrue(line.endswith(ending), line)

    def test_a_notice_prefers_the_reason_that_a_manager_gave(self) -> None:
        line = self.notice_after(MANAGERS, Busy("no majority"), OSError("refused"), OSError("refused"))
        self.assertEqual(line, "waiting for the managers at m0:1,m1:1,m2:1: no majority")

    def test_the_next_call_goes_first_to_the_replica_that_answered(self) -> None:
        tries = RetryState(self.router, 0)
        tries.choose()
        tries.failed(OSError())
        self.assertEqual(
            (tries.choose(), RetryState(self.router, 0).choose(), RetryState(self.router, 1).choose()), (1, 1, 0)
        )

    def test_a_hint_is_followed_at_once(self) -> None:
        tries = RetryState(self.router, 0)
        tries.choose()
        self.assertEqual(tries.failed(NotLeader("", 2)), 0.0)
        self.assertEqual((tries.choose(), RetryState(self.router, 0).choose()), (2, 2))

    def test_two_followers_that_name_each_other_do_not_hide_the_leader(self) -> None:
        tries = RetryState(self.router, 0)
        self.assertEqual(tries.choose(), 0)
        self.assertEqual(tries.failed(NotLeader("", 1)), 0.0)
        self.assertEqual(tries.choose(), 1)
        self.assertEqual(tries.failed(NotLeader("", 0)), 0.0)
        self.assertEqual(tries.choose(), 2)

    def test_an_invalid_hint_is_ignored(self) -> None:
        for leader in (0, 3, 2**40):
            tries = RetryState(self.router, 0)
            first = tries.choose()
            tries.failed(NotLeader("", leader if leader else first))
            self.assertEqual(tries.choose(), (first + 1) % 3)

    def test_after_a_failed_round_the_next_one_begins_with_a_replica_that_answers(self) -> None:
        """That replica will learn of the next leader, whereas the others may be down and waste time."""
        tries = RetryState(self.router, 0)
        for why in (TimeoutError(), OSError(), NotLeader("", 0)):
            tries.choose()
            waits = tries.failed(why)
        self.assertEqual((tries.choose(), waits), (2, ELECTION_RETRY_SECONDS_MIN))

    def test_a_late_failure_does_not_send_other_calls_back(self) -> None:
        """Many calls fail with one connection. The first picks another replica, and the others keep that choice."""
        calls = [RetryState(self.router, 0) for _ in range(5)]
        for tries in calls:
            tries.choose()
        for _ in range(2):
            calls[0].failed(Interrupted())
            self.assertEqual(calls[0].choose(), RetryState(self.router, 0).choose())
        self.assertEqual(calls[0].choose(), 2)
        for why in (Interrupted(), OSError(), NotLeader("", 1), Busy()):
            calls.pop().failed(why)
            self.assertEqual(RetryState(self.router, 0).choose(), 2)

    def test_wrong_nodes_are_final_if_there_is_no_other_node(self) -> None:
        tries, stranger = RetryState(self.router, 0), Rejected("a stranger")
        for why in (stranger, OSError(), stranger):
            tries.choose()
            seconds = tries.failed(why)
        self.assertEqual(seconds, RETRY_SECONDS_MIN)
        for why in (OSError(), stranger, stranger):
            tries.choose()
            self.assertFalse(tries.should_refresh_map())
            tries.failed(why)
        tries.choose()
        self.assertGreater(tries.failed(stranger), 0)
        self.assertTrue(tries.should_refresh_map(), "others have all its addresses: it may have new ones")
        for _ in range(2):
            tries.choose()
            tries.failed(stranger)
        tries.choose()
        self.assertIs(self.assertRaises(Rejected, tries.failed, stranger), stranger)
        alone = RetryState(Router("s:1", None), 0)
        alone.choose()
        self.assertRaises(Rejected, alone.failed, stranger)

    def test_a_waiting_call_asks_for_the_map_from_time_to_time(self) -> None:
        tries = RetryState(self.router, 0)
        waited, asked = 0.0, []
        while waited < 60:
            waited += tries.wait_seconds()
            if tries.should_refresh_map():
                asked.append(int(waited))
        self.assertEqual(asked, [3, 7, 15, 25, 35, 45, 55])

    def test_attempts_that_time_out_count_towards_the_map_refresh(self) -> None:
        tries = RetryState(self.router, 0)
        self.assertEqual([tries.should_refresh_map(now) for now in (100, 102, 105)], [False, False, True])

    def test_one_notice_for_each_wrong_node(self) -> None:
        tries = [RetryState(self.router, 0) for _ in range(3)]
        for each in tries:
            each.choose()
        self.assertEqual(tries[0].warning(Rejected("s is x")), "trying other nodes: s is x")
        self.assertIsNone(tries[1].warning(Rejected("s is x")))
        self.assertIsNone(tries[1].warning(OSError("gone")))
        self.assertEqual(tries[2].warning(Rejected("s is y")), "trying other nodes: s is y")

    def test_the_first_timeout_is_short_only_in_a_cluster(self) -> None:
        self.assertEqual(first_try_seconds(self.router), FIRST_ATTEMPT_SECONDS)
        self.assertEqual(first_try_seconds(Router("s:1", None)), ATTEMPT_SECONDS_MAX)

    def test_a_call_waits_for_a_busy_leader(self) -> None:
        """The other replicas could only redirect to the leader, and further requests would add to its load."""
        tries = RetryState(self.router, 0)
        asked, waits = list[int](), list[float]()
        while len(waits) < 5 * BUSY_ATTEMPTS_MAX:
            asked.append(tries.choose())
            seconds = tries.failed(NotLeader("", 1) if asked[-1] != 1 else Busy())
            self.assertEqual(seconds > 0, asked[-1] == 1)
            waits += [seconds] if seconds else []
        self.assertEqual(waits, [min(RETRY_SECONDS_MIN * 2**count, RETRY_SECONDS_MAX) for count in range(len(waits))])
        self.assertEqual(asked, [0, *[1] * BUSY_ATTEMPTS_MAX, *[2, *[1] * BUSY_ATTEMPTS_MAX] * 4])

    def test_a_call_leaves_a_busy_replica_that_is_not_the_leader(self) -> None:
        tries, seconds = RetryState(self.router, 0), 0.0
        while tries.choose() == 0:
            seconds += tries.failed(Busy())
        self.assertLess(seconds, RETRY_SECONDS_MAX)
        self.assertEqual(RetryState(self.router, 0).choose(), 1)

    def test_a_call_tries_every_manager_for_the_map(self) -> None:
        """One manager may be busy starting up. Any of the others can serve the map, not just the leader."""
        tries = RetryState(self.router, MANAGERS)
        for manager in range(3):
            self.assertEqual(tries.choose(), manager)
            self.assertEqual(tries.failed(Busy()), RETRY_SECONDS_MIN if manager == 2 else 0.0)

    def test_a_call_waits_after_each_try_at_a_single_server(self) -> None:
        tries = RetryState(Router("s:1", None), 0)
        for count in range(3):
            self.assertEqual(tries.choose(), 0)
            self.assertEqual(tries.failed(OSError()), RETRY_SECONDS_MIN * 2**count)

    def test_each_client_has_its_own_jitter(self) -> None:
        """Clients that lost the same server at the same moment do not all retry together."""
        waits = set()
        for first in range(256):
            router = Router("s:1", None)
            router.jitter = jitter_of(bytes([first]) * 16)
            tries = RetryState(router, 0)
            tries.choose()
            waits.add(tries.failed(OSError()))
        self.assertEqual((min(waits), max(waits), len(waits)), (RETRY_SECONDS_MIN / 2, RETRY_SECONDS_MIN, 256))

    @pytest.mark.gate
    @given(st.lists(st.tuples(st.integers(0, 3), st.one_of(st.none(), st.integers(0, 8)), st.booleans())))
    def test_a_call_tries_all_replicas_between_two_waits(self, said: list[tuple[int, int | None, bool]]) -> None:
        """With concurrent calls, none retries a replica without backing off, or backs off before it has tried them
        all.
        """
        router = router_of_a_cluster()
        calls = [RetryState(router, 0) for _ in range(4)]
        asked: list[list[int]] = [[] for _ in calls]
        for call, leader, refuses in said:
            asked[call].append(calls[call].choose())
            why: Exception = NotLeader("", leader) if refuses else OSError()
            if calls[call].failed(why):
                self.assertEqual(sorted(asked[call]), [0, 1, 2])
                asked[call].clear()
            else:
                self.assertLess(len(set(asked[call])), 3)
            self.assertEqual(len(set(asked[call])), len(asked[call]))


class VacantSlotTests(SynchronousTestCase):
    """Replica N is at kvN:1. The map repeats an address for each number that no replica has."""

    def router(self, *slots: int) -> Router:
        """Return a router whose map has the addresses of these replicas."""
        router = Router(None, "m:1")
        router.map = PartitionMap(5, "c", [b""], [0], [[(f"kv{number}", 1) for number in slots]])
        return router

    def failed_round(self, router: Router, first: int, errors: dict[int, Exception]) -> tuple[RetryState, Exception]:
        """Try each slot once. A replica that is up passes the handshake, and then fails with its error."""
        router.fail_over(0, router.preferred(0), first)
        tries = RetryState(router, 0)
        while True:
            slot = tries.choose()
            number = int(router.addresses(0)[slot][0].removeprefix("kv"))
            why = errors[number]
            if not isinstance(why, ConnectionRefusedError):
                hello = {b"version": b"1", b"boot": b"", b"role": b"server", b"cluster": b"c"}
                try:
                    router.check_hello(0, slot, hello | {b"node": b"s0.%d" % number})
                except NotLeader as vacant:
                    why = vacant
            if tries.failed(why):
                return tries, why

    def notices(self, router: Router, errors: dict[int, Exception]) -> set[str]:
        """Return the notices after a round, whichever slot it begins with."""
        rounds = (self.failed_round(router, first, errors) for first in range(len(router.addresses(0))))
        return {tries.notice(why) for tries, why in rounds}

    def test_a_notice_names_no_replica_that_does_not_exist(self) -> None:
        down: dict[int, Exception] = dict.fromkeys(range(4), ConnectionRefusedError("refused"))
        for slots, names in (
            ((1, 1, 2, 3), ["s0.1 at kv1:1", "s0.2 at kv2:1", "s0.3 at kv3:1"]),
            ((0, 1, 2, 2), ["s0.0 at kv0:1", "s0.1 at kv1:1", "s0 at kv2:1"]),
            ((0, 1, 3, 3), ["s0.0 at kv0:1", "s0.1 at kv1:1", "s0 at kv3:1"]),
            ((1, 1), ["s0 at kv1:1"]),
        ):
            expected = {f"waiting for {name}: refused" for name in names}
            self.assertEqual(self.notices(self.router(*slots), down), expected)

    def test_a_lost_quorum_is_not_blamed_on_a_vacant_slot(self) -> None:
        down = ConnectionRefusedError("refused")
        (notice,) = self.notices(self.router(0, 1, 2, 2), {0: NotLeader("no leader is known"), 1: down, 2: down})
        self.assertIn("has no leader, and s0.1 at kv1:1, s0 at kv2:1 are unreachable", notice)

    def test_a_call_reports_the_error_of_the_replica_and_not_of_a_vacant_slot(self) -> None:
        self.assertEqual(self.notices(self.router(1, 1), {1: TimeoutError("late")}), {"waiting for s0 at kv1:1: late"})

    def test_a_replica_that_responds_through_a_detour_is_not_unreachable(self) -> None:
        """No detour leads to a vacant slot's replica, so the attempts there end with a connection error."""
        tries = RetryState(self.router(1, 1, 3, 3, 4), 0)
        down, leaderless = OSError("no route"), NotLeader("no leader is known")
        for why in (down, leaderless, down, leaderless, leaderless):
            tries.choose()
            tries.failed(why)
        self.assertEqual(tries.missing(), [])

    def test_a_wrong_node_at_a_repeated_address_is_reported_once(self) -> None:
        tries, stranger = RetryState(self.router(1, 1, 2), 0), Rejected("a stranger")
        warnings = []
        for _ in range(2):
            tries.choose()
            tries.failed(stranger)
            warnings.append(tries.warning(stranger))
        self.assertEqual(warnings, ["trying other nodes: a stranger", None])


class HelloTests(SynchronousTestCase):
    def hello(self, role: bytes, node: bytes = b"x", cluster: bytes = b"") -> Box:
        fields = CURRENT_VERSION + field(b"boot", b"life")
        return answer(fields + field(b"role", role) + field(b"node", node) + field(b"cluster", cluster))

    def assert_refused(self, router: Router, group: int, hello: Box, line: str) -> None:
        error = self.assertRaises(Rejected, router.check_hello, group, 0, hello)
        self.assertEqual(str(error), line)

    def test_each_replica_is_the_expected_one(self) -> None:
        cluster = router_of_a_cluster()
        self.assertEqual(Router("s:1", None).check_hello(0, 0, self.hello(b"solo")), b"life")
        for known in (b"c0ffee", b""):
            cluster.check_hello(MANAGERS, 0, self.hello(b"manager", cluster=known))
        for node in (b"s0", b"s0.0"):
            cluster.check_hello(0, 0, self.hello(b"server", node, b"c0ffee"))

    def test_a_server_without_a_cluster_yet_is_refused(self) -> None:
        hello = self.hello(b"server", b"s0.0")
        self.assertRaises(ProtocolError, router_of_a_cluster().check_hello, 0, 0, hello)

    def test_another_server_of_the_same_cluster_is_rejected(self) -> None:
        for node in (b"s0.1", b"s1.0", b"s1"):
            hello = self.hello(b"server", node, b"c0ffee")
            self.assertRaises(Rejected, router_of_a_cluster().check_hello, 0, 0, hello)

    def test_another_replica_under_a_departed_machines_number_counts_as_not_leader(self) -> None:
        """The map lists another replica's address under that number. This is not an operator error, so there is no
        notice.
        """
        cluster = router_of_a_cluster()
        cluster.addresses(0).append(cluster.addresses(0)[0])
        number = len(cluster.addresses(0)) - 1
        self.assertRaises(NotLeader, cluster.check_hello, 0, number, self.hello(b"server", b"s0.0", b"c0ffee"))
        cluster.check_hello(0, 0, self.hello(b"server", b"s0.0", b"c0ffee"))

    def test_a_machine_at_another_machines_address_is_a_transient_error(self) -> None:
        """Its managers publish the new address by themselves, but not before they have a leader again."""
        hello = {**self.hello(b"server", b"s0.1", b"c0ffee"), b"managers": b"s0:1,s0:2"}
        error = self.assertRaises(MadKVError, router_of_a_cluster().check_hello, 0, 0, hello)
        self.assertIs(type(error), ProtocolError)
        for other in ({b"managers": b"m0:1"}, {b"cluster": b"beef"}):
            self.assertRaises(Rejected, router_of_a_cluster().check_hello, 0, 0, hello | other)

    def test_a_partitions_port_on_another_machine_is_a_transient_error_too(self) -> None:
        router = router_of_a_cluster()
        router.addresses(0)[0] = "kv0", 3778
        hello = {**self.hello(b"server", b"s0.1", b"c0ffee"), b"managers": b"kv0:3777"}
        self.assertIs(type(self.assertRaises(MadKVError, router.check_hello, 0, 0, hello)), ProtocolError)

    def test_a_new_store_with_partitions_on_one_machine_is_tried_last(self) -> None:
        router = Router(None, "kv0:3777,kv1:3777")
        lone = PartitionMap(1, "beef", [b"", b"m"], [0, 1], [[("kv0", 3778)], [("kv0", 3779)]])
        response = answer(blob(b"map", lone.encode()))
        self.assertRaises(ProtocolError, router.update_map, response)
        router.update_map(response)

    def test_a_server_that_names_no_role_is_accepted(self) -> None:
        fields = CURRENT_VERSION + field(b"boot", b"life")
        self.assertEqual(Router("s:1", None).check_hello(0, 0, answer(fields)), b"life")

    def test_a_node_of_the_wrong_role_or_cluster_is_refused_with_the_reason(self) -> None:
        cluster = router_of_a_cluster()
        to_managers = "give the client the managers' addresses (--managers)"
        line = f"m0:1 is server s0, not a manager: {to_managers}"
        self.assert_refused(cluster, MANAGERS, self.hello(b"server", b"s0"), line)
        line = "m0:1 is a server without managers: give the client its address as --server"
        self.assert_refused(cluster, MANAGERS, self.hello(b"solo"), line)
        line = "s1:1 is manager m, but the managers have it as a server of partition 1"
        self.assert_refused(cluster, 1, self.hello(b"manager", b"m"), line)
        line = f"m0:1 is server 's\\n0', not a manager: {to_managers}"
        self.assert_refused(cluster, MANAGERS, self.hello(b"server", b"s\n0"), line)
        line = (
            "s0:1 is s0.0 of cluster beef; the managers are of c0ffee. After a recovery or restore, restart the program"
        )
        self.assert_refused(cluster, 0, self.hello(b"server", b"s0.0", b"beef"), line)
        line = "m0:1 is m of cluster beef; the managers are of c0ffee. After a recovery or restore, restart the program"
        self.assert_refused(cluster, MANAGERS, self.hello(b"manager", b"m", b"beef"), line)

    def test_a_node_of_another_cluster_is_refused_as_such_whatever_its_role_and_name(self) -> None:
        """For example, a store was restored with other partitions, and so has other nodes on the same ports."""
        for group, where in ((0, "s0:1"), (MANAGERS, "m0:1")):
            for role, node in ((b"manager", "m.0"), (b"server", "s1.0")):
                line = f"{where} is {node} of cluster beef; the managers are of c0ffee. "
                line += "After a recovery or restore, restart the program"
                self.assert_refused(router_of_a_cluster(), group, self.hello(role, node.encode(), b"beef"), line)

    def test_a_cluster_node_given_as_the_server_is_asked_for_the_managers(self) -> None:
        for role, node in ((b"manager", b"m.0"), (b"server", b"s1.0")):
            router = Router("s:1", None)
            refusal = self.assertRaises(WrongPartition, router.check_hello, 0, 0, self.hello(role, node, b"c0ffee"))
            self.assertTrue(router.needs_newer_map(refusal.epoch), "it needs a map")
            self.assertEqual(router.addresses(MANAGERS), [("s", 1)])
            self.assertFalse(router.is_single)
        hello = {**self.hello(b"server", b"s1.0", b"c0ffee"), b"managers": b"m0:1,m1:1"}
        self.assertRaises(ProtocolError, router.check_hello, MANAGERS, 0, hello)
        self.assertEqual(router.addresses(MANAGERS), [("s", 1), ("m0", 1), ("m1", 1)])

    def test_the_placeholder_map_never_blames_the_configuration(self) -> None:
        """A second handshake can complete while the first one's map is being fetched."""
        router = Router("s:1", None)
        for _ in range(2):
            self.assertRaises(WrongPartition, router.check_hello, 0, 0, self.hello(b"server", b"s0.1", b"c0ffee"))

    def test_routers_of_one_client_share_the_map_and_the_leaders(self) -> None:
        first = Router("s:1", None)
        early = Router(first.routing_table, None)
        self.assertRaises(WrongPartition, first.check_hello, 0, 0, self.hello(b"server", b"s0.1", b"c0ffee"))
        first.update_map(map_answer(2))
        first.fail_over(1, 0, 2)
        late = Router(first.routing_table, None)
        self.assertEqual((late.map, late.is_single, late.preferred(1)), (first.map, False, 2))
        self.assertEqual([early.catch_up(), early.catch_up()], [True, False])
        self.assertEqual((early.map, early.is_single), (first.map, False))

    def test_a_sole_server_keeps_the_address_that_the_client_was_given(self) -> None:
        """A server in a container may not know the address that its clients use."""
        inside, outside = ("0.0.0.0", 3777), ("s", 1)
        for replicas, expected in (([inside], [outside]), ([inside, ("t", 1)], [inside, ("t", 1)])):
            router = Router("s:1", None)
            hello = self.hello(b"server", b"s0.0", b"c0ffee")
            refusal = self.assertRaises(WrongPartition, router.check_hello, 0, 0, hello)
            self.assertTrue(router.needs_newer_map(refusal.epoch))
            router.update_map(answer(blob(b"map", PartitionMap(1, "c0ffee", [b""], [0], [replicas]).encode())))
            self.assertEqual(router.addresses(0), expected)


class PieceTests(SynchronousTestCase):
    def page(self, *keys: bytes, cursor: bytes | None = None, until: bytes | None = None, value: bytes = b"") -> Box:
        fields = blob(b"pairs", codec.encode_pairs([(key, value) for key in keys]))
        fields += b"" if cursor is None else field(b"cursor", cursor)
        return answer(fields if until is None else fields + field(b"until", until))

    def keys(self, piece: RangeRead) -> list[bytes]:
        return [key for key, _ in piece.pairs]

    def test_a_piece_is_read_page_by_page_up_to_its_end_in_the_map(self) -> None:
        piece = RangeRead(0, b"a", b"m", b"z")
        self.assertEqual(piece.request(), (codec.SCAN, field(b"start", b"a") + field(b"end", b"z")))
        piece.take(self.page(b"a", b"b", cursor=b"b"))
        self.assertFalse(piece.done)
        self.assertEqual(piece.request()[1], field(b"start", b"a") + field(b"end", b"z") + field(b"cursor", b"b"))
        piece.take(self.page(b"c", until=b"m"))
        self.assertEqual((piece.done, self.keys(piece)), (True, [b"a", b"b", b"c"]))

    def test_the_last_piece_ends_with_the_scan(self) -> None:
        for until in (None, b"zz"):
            piece = RangeRead(0, b"m", None, b"z")
            piece.take(self.page(b"n", until=until))
            self.assertTrue(piece.done)

    def test_a_piece_continues_where_a_group_that_owns_less_than_expected_stops(self) -> None:
        for before in (b"m", None):
            piece = RangeRead(0, b"a", before, b"z")
            piece.take(self.page(b"a", until=b"f"))
            self.assertEqual((piece.done, piece.begin), (False, b"f"))
            self.assertEqual(piece.request()[1], field(b"start", b"f") + field(b"end", b"z"))
            piece.take(self.page(b"g", cursor=b"g"))
            piece.restart()
            self.assertEqual((self.keys(piece), piece.begin), ([b"a"], b"f"))

    def test_pairs_beyond_the_piece_are_dropped_if_the_group_owns_more_than_expected(self) -> None:
        for answered in (
            self.page(b"a", b"m", b"n", until=b"p"),
            self.page(b"a", b"m", b"n"),
            self.page(b"a", b"n", cursor=b"n"),
            self.page(b"a", until=b"p"),
            self.page(b"a"),
        ):
            piece = RangeRead(0, b"a", b"m", b"z")
            piece.take(answered)
            self.assertEqual((piece.done, self.keys(piece)), (True, [b"a"]))

    def test_a_page_that_ends_before_it_begins_is_a_protocol_error(self) -> None:
        for until in (b"", b"a"):
            piece = RangeRead(0, b"a", b"m", b"z")
            self.assertRaises(ProtocolError, piece.take, self.page(b"a", until=until))
            self.assertEqual(self.keys(piece), [], "it is read again")
        self.assertRaises(MadKVError, RangeRead(0, b"a", b"m", b"z").take, answer(b""))
