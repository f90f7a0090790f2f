"""How a leader moves its group towards the target configuration."""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from twisted.internet.task import Clock

from madkv.errors import NotLeader
from madkv.manager.tap import Manager
from madkv.node.address_cache import AddressCache
from madkv.node.node import NO_MEMBERS, SILENT_TICKS
from madkv.node.options import Setup
from madkv.raft.configuration import Configuration, Member
from madkv.raft.progress import Progress
from madkv.ranges import NOTHING
from madkv.server.clustered import ClusteredServer
from madkv.server.registration import Assignment
from madkv.state.state_machine import StateMachine
from madkv.storage.memory import MemoryStore

A, B, NEW = (Member(number, bytes([number]) * 16) for number in range(3))


class Leading:
    """A leading server with one learner, stubbed down to what promotion needs."""

    def __init__(self) -> None:
        self.progress = Progress(next_index=1)
        self.core: Any = SimpleNamespace(
            configuration=Configuration(frozenset((A, B)), frozenset((NEW,))),
            progress={NEW: self.progress},
            term=1,
            commit_index=0,
            ticks=0,
            leading=None,
            member=A,
        )
        self.steps: list[Configuration] = []
        machine = StateMachine(MemoryStore(), first_ownership=NOTHING)
        replica = SimpleNamespace(core=self.core, request_members=self.steps.append)
        self.server: Any = ClusteredServer.__new__(ClusteredServer)
        self.server._targets, self.server._reported = {}, NO_MEMBERS
        self.server._host = SimpleNamespace(leads=True, fsm=machine, replica=replica)
        wanted = Configuration(frozenset((A, B, NEW)))
        self.server._assignment = Assignment("cluster", NOTHING, None, wanted)
        self.server._balancer = SimpleNamespace(answered=lambda preferred: None)
        self.server._reachability = SimpleNamespace(answered=lambda missed, found: None)
        self.server._registration = SimpleNamespace(hurry=False)
        self.server.may_begin_serving = lambda ready: True

    def check(self, committed: int, matched: int) -> bool:
        """Run the check that follows each registration, and return whether the learner was promoted."""
        self.core.commit_index, self.progress.match_index = committed, matched
        self.server._update_group()
        return bool(self.steps)


def test_a_learner_that_keeps_up_is_promoted_under_load() -> None:
    leading = Leading()
    assert not leading.check(2000, 1998)
    assert leading.server._registration.hurry, "the next check should follow soon"
    assert leading.check(2300, 2298)
    assert leading.steps == [Configuration(frozenset((A, B, NEW)))]


def test_a_learner_with_the_whole_log_is_promoted_immediately() -> None:
    assert Leading().check(2000, 2000)


def test_a_learner_that_falls_behind_is_not_promoted() -> None:
    leading = Leading()
    assert not any(leading.check(1000 * number, 400 * number) for number in range(1, 10))


def test_a_learner_silent_since_catching_up_is_not_promoted() -> None:
    leading = Leading()
    assert not leading.check(2000, 1998)
    leading.core.ticks = SILENT_TICKS + 1
    assert not leading.check(2000, 2000)
    leading.progress.heard_tick = 1
    assert not leading.check(4000, 2000), "it responds again, but now lags too far"
    assert leading.check(4000, 3990)


def test_catch_up_targets_from_an_earlier_term_are_ignored() -> None:
    leading = Leading()
    assert not leading.check(2000, 100)
    leading.core.term = 2
    assert not leading.check(5000, 2500)
    assert leading.check(5100, 5000)


def test_a_leader_with_a_retired_disk_transfers_leadership() -> None:
    """The leader may have been unreachable when the operator retired its disk. The managers do not name its
    replacement.
    """
    server, gave_way = Leading().server, []
    server._is_known = True
    server._host.links = SimpleNamespace(replicas={2, 0})
    server._reachability = SimpleNamespace(step_down=gave_way.append)
    server._rejected("these managers belong to another cluster", True)
    assert gave_way == []
    server._rejected("this disk of s0.1 has been replaced", False)
    assert gave_way == [(0, 2)]
    server._host.leads = False
    server._rejected("this disk of s0.1 has been replaced", False)
    assert gave_way == [(0, 2)]


def test_a_server_persists_peer_addresses_before_it_can_vote(tmp_path: Path) -> None:
    """Otherwise, after a crash with no manager available, the server could be a voter that cannot find its peers."""
    server: Any = ClusteredServer(Setup(0, 0, 3777, 3777), [("a", 3666)], Clock())
    server.address_cache = AddressCache(tmp_path)
    server._directory = SimpleNamespace(is_new=True, identity=SimpleNamespace(disk=A.disk))
    server._update_group = lambda: None
    stored: list[AddressCache] = []
    server._join = lambda cluster, first: stored.append(AddressCache(tmp_path))
    peers = {"s0.1": ("b", 3777), "s0.2": ("c", 3777)}
    first = Configuration(frozenset((A, B, NEW)))
    server._accepted(Assignment("c", NOTHING, first, first, addresses=peers))
    assert stored == [peers]


def test_a_manager_does_not_reconfigure_from_stale_state() -> None:
    """A new leader may not yet have applied earlier decisions, such as a disk replacement."""
    read: list[Callable[[object], None]] = []
    steps: list[Configuration] = []
    machine = SimpleNamespace(
        founded=1, wanted=lambda partition: Configuration(frozenset((A, B, NEW))), numbers_left=lambda partition: ()
    )
    core = SimpleNamespace(
        configuration=Configuration(frozenset((A, B))), progress={}, term=1, commit_index=0, leading=None, member=A
    )
    replica = SimpleNamespace(core=core, request_members=steps.append, read=lambda key, released: read.append(released))
    manager: Any = Manager.__new__(Manager)
    manager.reactor, manager._fsm = Clock(), machine
    manager._host = SimpleNamespace(leads=True, replica=replica, member=A, fsm=machine)
    manager._former = SimpleNamespace(start_polling=lambda: None)
    manager._first = lambda: Configuration(frozenset((A, B)))
    manager.setup = SimpleNamespace(ports=(1, 2))
    manager._settings = SimpleNamespace(difference=lambda other, **_: None)
    manager._has_warned = True
    manager.observe_state = lambda state: None
    machine.settings, machine.addresses, machine.level = None, {}, 1
    manager.learn = lambda addresses, left: None
    manager._reconcile()
    assert (len(read), steps) == (1, [])
    read[0](NotLeader("another one leads by now"))
    assert steps == []
    read[0](object())
    assert steps == [Configuration(frozenset((A, B)), frozenset((NEW,)))]
