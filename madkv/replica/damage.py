"""What a replica does once its tables are known to be damaged.

Reads detect damage, so the replica's answers are still right, and its log and its vote still count. But it is no longer
a copy that the group can rely on. It sends no snapshot and makes no backup. It may have to win an election, if it has
the longest log, and then hands over as soon as another voter has that log.

A replica that has *diverged* holds wrong pairs with right checksums, so it also executes no call while it leads.
"""

import attrs
from twisted.logger import Logger

from madkv.errors import Busy, MadKVError, Rejected
from madkv.limits import TRANSFER_LAG_ENTRIES_MAX
from madkv.raft.bounds import ELECTION_TICKS
from madkv.raft.configuration import Member
from madkv.raft.core import RaftCore
from madkv.replica.interfaces import Storage
from madkv.storage.records import DIVERGED, Damaged

HANDOVER_TICKS = 500
"""Leadership is offered to each peer at most once in this time, 30 s, because that peer may be damaged too."""


@attrs.define(eq=False, slots=False, kw_only=True)
class Damage:
    """Records damage, and gives up leadership because of it."""

    log = Logger()

    _core: RaftCore
    _storage: Storage

    def __attrs_post_init__(self) -> None:
        self._next_offers: dict[Member, int] = {}
        self.has_diverged = self._storage.damage == DIVERGED

    @property
    def is_found(self) -> bool:
        """Whether damage has been found, possibly before the last start."""
        return bool(self._storage.damage)

    def found(self, why: str) -> None:
        """Remember that the tables are damaged. `why` may name a key, so it goes only to the log and the directory."""
        self._storage.release_reader()  # LMDB rejects all further reads of a transaction that has met a damaged page.
        if not self._storage.damage or (why == DIVERGED and not self.has_diverged):
            self._storage.mark_damaged(why)
            self.has_diverged = why == DIVERGED
            self.log.error("{why}. This replica needs to be replaced: see `madkv status`", why=why)

    @property
    def has_other_voters(self) -> bool:
        """Whether another replica could take over."""
        return bool(self._core.configuration.voters - {self._core.member})

    def refusal(self, found: Damaged | None = None) -> MadKVError:
        """Return the error for a request that needs damaged data. Clients retry it if there is another voter."""
        if found is not None:
            self.found(str(found))
        if self.has_other_voters:
            return Busy("this replica's data is damaged, so another is taking over")
        return Rejected("the only voter's data is damaged, and this call needs that part: see `madkv status`")

    def tick(self) -> None:
        """As a damaged leader, hand over."""
        core = self._core
        if not self._storage.damage or core.leading is None or core.leading.successor is not None:
            return
        self._next_offers = {peer: tick for peer, tick in self._next_offers.items() if tick > core.ticks}
        for peer, progress in sorted(core.progress.items(), key=lambda each: -each[1].match_index):
            is_near = progress.match_index >= core.log.last_index - TRANSFER_LAG_ENTRIES_MAX
            can_catch_up = progress.match_index >= core.log.first_index - 1
            if is_near and can_catch_up and peer not in self._next_offers and core.transfer_leadership(peer):
                self._next_offers[peer] = core.ticks + (2 * ELECTION_TICKS if self.has_diverged else HANDOVER_TICKS)
                return
