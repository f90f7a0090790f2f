"""Notices that the core knows another leader, and tells the other parts of the replica."""

from collections.abc import Callable

import attrs

from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore
from madkv.replica.damage import Damage
from madkv.replica.events import Events
from madkv.replica.proposer import Proposer
from madkv.replica.space import Space


@attrs.define(eq=False, slots=False, kw_only=True)
class LeaderWatch:
    """The leader and the term that one replica has last reacted to."""

    _core: RaftCore
    _space: Space
    _damage: Damage
    _events: Events
    _proposer: Proposer
    _changed: Callable[[], None]
    leader: Member | None = None
    term: int = 0
    changes: int = 0
    """The number of terms in which this replica has known a leader."""
    _counted_term: int = -1

    def check(self) -> None:
        """React to a leadership change. Call this after any event that may cause one, and before proposing."""
        core = self._core
        if core.leader is not self.leader or (core.leader is not None and core.term != self.term):
            self.leader = core.leader
            self.term = core.term
            # A group has one leader per term. Losing sight of it, as during every handover, is not a further change.
            if core.leader is not None and core.term != self._counted_term:
                self.changes += 1
                self._counted_term = core.term
            self._space.report()
            self._damage.report()
            self._events.add("leader", term=core.term, leader=None if core.leader is None else core.leader.replica)
            self._proposer.proposals.notify(lambda _: self._changed(), None)
        if core.led_term != self._proposer.term:
            self._proposer.change_term()
