"""Rolling upgrades and rollbacks of a simulated group, and raising its format level."""

from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from madkv.errors import MadKVError
from madkv.levels import LATEST
from madkv.replica.group_level import GroupLevel
from madkv.state.state_machine import StateMachine
from madkv.wire.features import LEASE_LEVEL, TTL_LEVEL
from madkv.wire.transactions import encode_number
from madkv.wire.writes import RAISE_TOKEN, Writes, single
from tools.sim.group import Group, Machine

ANSWER_SECONDS_MAX = 2.0
UPGRADE_CHANCE = 0.7
OLD_LEVELS = range(1, 7)
"""The highest format level of each older version. These groups have no sums or zones, so 7 is like the latest."""


class _Policy:
    """The `LevelPolicy` of a group that holds data. The managers have no fencing tokens."""

    def __init__(self, *, has_tokens: bool) -> None:
        self._has_tokens = has_tokens

    def is_new(self) -> bool:
        return False

    def needs_rights_level(self) -> bool:
        return False

    def initial_level_max(self) -> int:
        return LATEST

    def following(self, level: int) -> Writes | None:
        return single(RAISE_TOKEN, b"k", encode_number(level)) if self._has_tokens and level >= LEASE_LEVEL else None


class Upgrades:
    """Changes machines' versions one at a time, and raises the format level like `madkv finish-upgrade`."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._world = group.world
        self.has_tried = False
        """Whether the operator ever tried to raise the level. If so, a machine on an older version may be stuck."""
        self.is_finishing = False
        """Whether the group has reached the latest level, or is certain to."""
        self._is_trying = False

    def change_version(self) -> None:
        """Restart a machine on a different version, usually the latest."""
        rng, machines = self._world.rng, self._group.machines
        old = [machine for machine in machines if machine.known_level < LATEST]
        machine = rng.choice(old if old and rng.random() < UPGRADE_CHANCE else machines)
        if machine.is_up:
            machine.crash()
        is_old = machine.known_level < LATEST
        machine.known_level = LATEST if is_old else rng.choice(OLD_LEVELS)
        self._world.note("upgraded" if is_old else "rolled back", lambda: str(machine))
        machine.start()

    def finish(self) -> None:
        """Upgrade all machines, and retry raising the level until it succeeds."""
        self.upgrade_all()
        for machine in self._group.machines:
            if not machine.is_up:
                machine.start()
        self.is_finishing = True
        self._insist(LATEST)

    def raise_in_steps(self) -> None:
        """Raise the level soon to the first with TTLs, and later to the next ones, which then inherit such keys."""
        self._world.later(self._world.rng.uniform(0.2, 1), self._insist, TTL_LEVEL)

    def _insist(self, level: int) -> None:
        leader = self._group.leader
        if leader is None or leader.replica is None or leader.replica.state_machine.level < level:
            self.raise_level(level)
            self._world.later(0.3, self._insist, level)
        elif level < LATEST:
            self._world.later(self._world.rng.uniform(0.5, 3), self._insist, level + 1)

    def upgrade_all(self) -> None:
        """Stop every machine that runs an older version. It runs the latest version when it restarts."""
        for machine in self._group.machines:
            if machine.known_level < LATEST:
                if machine.is_up:
                    machine.crash()
                machine.known_level = LATEST

    def raise_level(self, level_max: int = LATEST) -> None:
        """Ask the leader to raise the format level as far as it supports, as an operator would."""
        leader = self._group.leader
        if self._is_trying or leader is None or leader.replica is None or leader.known_level == 1:
            return
        latest = min(leader.known_level, level_max)
        members = leader.replica.core.configuration.members  # A machine with a new disk may join later, and get stuck.
        machines = [machine for machine in self._group.machines if machine.member in members]
        is_raised = leader.replica.state_machine.level >= latest  # An old version may have joined since.
        old = [(machine, machine.replica) for machine in machines if machine.known_level < latest and not is_raised]
        clock: Any = leader.clock
        policy = _Policy(has_tokens=isinstance(leader.replica.state_machine, StateMachine))
        group_level = GroupLevel(
            replica=leader.replica,
            group="s0",
            known=lambda number: self._ask(leader, number),
            clock=clock,
            policy=policy,
        )
        self.has_tried = self._is_trying = True

        def raised(level: int) -> None:
            self._is_trying = False
            self._world.note("level raised", lambda: f"to {level}")
            stayed = [str(machine) for machine, replica in old if replica and machine.replica is replica]
            assert not stayed, f"the level was raised while {stayed} ran an older version"

        def refused(why: Failure) -> None:
            self._is_trying = False
            if why.check(MadKVError):
                self._world.counts["level not raised"] += 1
            else:
                self._world.later(0, why.raiseException)

        Deferred.fromCoroutine(group_level.raise_to(latest)).addCallback(raised).addErrback(refused)
        # Neither callback fires if the leader crashes.
        self._world.later(2 * ANSWER_SECONDS_MAX, lambda: setattr(self, "_is_trying", False))

    def _ask(self, leader: Machine, number: int) -> Deferred[int]:
        """Query a replica over the network for its highest supported level."""
        answered: Deferred[int] = Deferred()
        network, machine = self._group.network, self._group.machines[number]

        def answer(level: int) -> None:
            if not answered.called:
                answered.callback(level)

        def arrive() -> None:
            if machine.is_up:
                level = machine.known_level
                network.send(number, leader.number, lambda: answer(level))

        def give_up() -> None:
            if not answered.called:
                answered.errback(MadKVError("no answer"))

        network.send(leader.number, number, arrive)
        self._world.later(ANSWER_SECONDS_MAX, give_up)
        return answered
