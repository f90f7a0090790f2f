"""The leader's side of TTL expiry: proposes the entries that advance the expiry watermark and delete hidden keys.

A key expires in two steps (`madkv.state.expiry`): it is hidden when the watermark reaches its deadline, and deleted
later. Hiding is urgent and takes bounded time. Deleting costs much more, so a busy leader spreads it out, unless hidden
keys obstruct a request.

A turn defers the watermark like any write to the keys that it would hide. Otherwise a transaction, scan or backup could
never finish in a range whose keys keep expiring. Deleting a hidden key conflicts with nothing.
"""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from math import inf

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.errors import NotLeader
from madkv.limits import EXPIRY_EVENTS_MAX, KIB
from madkv.replica.replica import Replica
from madkv.replica.space import TIGHT_FLUSH_ROWS
from madkv.server.txn.footprints import NO_END
from madkv.server.txn.turns import Deferral, Owner, Turn, TurnQueue
from madkv.state.operations import Expire
from madkv.state.state_machine import StateMachine
from madkv.wire.turns import Footprint, condensed, key_range

INTERVAL_SECONDS = 0.025
"""The minimum time between two rounds of expiry entries."""
POLL_SECONDS = 0.25
"""The longest sleep between two checks of the next deadline. One long sleep could miss the deadline, because a new
leader's group time jumps forward once it has applied its log.
"""
DELETES_MIN, DELETES_MAX = 10, 1000
"""The number of hidden keys that a round deletes: DELETES_MAX at full speed. While clients are active, it deletes
DELETES_MIN for each interval since the last round, and one for each key that got a TTL meanwhile, so that deletion
keeps up with the writes.
"""
ROUND_ENTRIES_MAX = 100
"""The maximum number of entries in a round. It needs several only after more than DELETES_MAX keys got a TTL."""
QUIET_SECONDS = 0.2
"""How long clients must have been inactive before deletion runs at full speed. A round at full speed delays client
requests, so a single interval without a request does not show that the leader is idle.
"""
HURRY_SECONDS = 2.0
"""How long deletion runs at full speed after hidden keys have obstructed a request. The client retries within this
time, which extends it if the request is still obstructed.
"""
UNWATCHED_EVENTS_MAX = 100
"""`Expire.events_max` while nobody uses the watch history. Listing every expired key would slow down other requests."""
EXAMINED_MAX = 1000
"""The maximum number of keys examined to find out whether a turn must defer the watermark. The search first lists the
keys that are due. If there are more than this, it walks the ranges of the turns instead, with the same limit.
"""


class Expirer:
    """Proposes expiry entries, one round at a time, while its replica is the leader."""

    def __init__(
        self, clock: IReactorTime, replica: Replica[StateMachine], turns: TurnQueue, *, is_watched: Callable[[], bool]
    ) -> None:
        """`is_watched` returns whether anybody is likely to ask the watch history for the keys that expire."""
        self._clock = clock
        self._replica, self._fsm = replica, replica.state_machine
        self._turns = turns
        self._is_watched = is_watched
        self.reads = 0
        """The number of read requests, which the service counts."""
        self._is_running = False
        self._is_busy = False  # whether a round is deferred or proposed
        self._timer: IDelayedCall | None = None
        self._proposed_at = self._active_at = self._hurries_until = -inf
        self._if_idle = 0, 0  # the applied index and `reads` at the next round, unless clients are active
        self._keys_target: int | None = None  # the key count that the last round aimed at; None without a backlog
        self._fsm.expiry.on_earlier.append(self.wake)
        self._fsm.expiry.on_obstructed.append(self.hurry)

    def start(self) -> None:
        """Propose entries from now on, whenever the replica is the leader."""
        self._is_running = True
        self.wake()

    def stop(self) -> None:
        """Propose no further entries."""
        self._is_running = False
        self._cancel_timer()

    def wake(self) -> None:
        """Check the next deadline soon. Call this when it, or the leader, may have changed."""
        if not self._is_running or not self._replica.leads:
            self._keys_target = None
        elif not self._is_busy and self._fsm.expiry.next_deadline_ms is not None:
            self._wait(0.0)

    def hurry(self) -> None:
        """Delete at full speed for a while, because hidden keys have obstructed a request."""
        self._hurries_until = self._clock.seconds() + HURRY_SECONDS

    def _wait(self, seconds: float) -> None:
        self._cancel_timer()
        self._timer = self._clock.callLater(seconds, self._check)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        """Start a round, or wait until one is due."""
        self._timer = None
        deadline_ms = self._fsm.expiry.next_deadline_ms
        if deadline_ms is None or not self._replica.leads:
            return
        now, now_ms = self._clock.seconds(), self._replica.now_ms()
        seconds = max((deadline_ms + 1 - now_ms) / 1000, self._proposed_at + INTERVAL_SECONDS - now)
        if seconds > 0:
            self._wait(min(max(seconds, 0.001), POLL_SECONDS))
            return
        # Planning a round may read the index from disk. Do that inside a read of the replica, which then releases its
        # LMDB reader afterwards, and stops if the data is damaged.
        self._replica.peek(b"", partial(self._submit, now_ms - 1))

    # --- Turns --------------------------------------------------------------------------------------------------------

    def _submit(self, watermark_ms: int, read: object) -> None:
        """Propose a round, or hand it to the turn that defers it."""
        if isinstance(read, NotLeader):  # A leader with a wrong sum serves again if no intact voter takes over.
            self._wait(POLL_SECONDS)
            return
        found = self._conflict(watermark_ms, (self, 0))
        self._is_busy = True
        if found is None:
            self._propose(watermark_ms)
        else:
            turn, footprint = found
            resume = partial(self._replica.peek, b"", partial(self._resume, watermark_ms, turn.owner))
            turn.deferred.append(Deferral(condensed(footprint), self._clock.seconds(), resume))

    def _resume(self, watermark_ms: int, owner: Owner, read: object) -> None:
        """Propose a deferred round. It includes the keys that became due meanwhile, unless they are in another turn."""
        latest_ms = self._replica.now_ms() - 1
        is_free = not isinstance(read, NotLeader) and self._conflict(latest_ms, owner) is None
        self._propose(latest_ms if is_free else watermark_ms)

    def _conflict(self, watermark_ms: int, ignored: Owner) -> tuple[Turn, Footprint] | None:
        """Return a turn whose keys this watermark may hide, and a footprint of all that it hides; None without one."""
        if not self._turns.turns:
            return None
        keys = self._fsm.expiry.upcoming(watermark_ms, EXAMINED_MAX)
        footprint = {(b"", NO_END): True} if keys is None else dict.fromkeys(map(key_range, keys), True)
        found = self._turns.blocking(self._due_in_turns(watermark_ms) if keys is None else footprint, ignored)
        return None if found is None else (found[1], footprint)

    def _due_in_turns(self, watermark_ms: int) -> Footprint:
        """Return the ranges of active turns in which this watermark hides a key, or that are too large to tell."""
        expiry, budget = self._fsm.expiry, EXAMINED_MAX
        found: Footprint = {}
        for each in self._turns.active_ranges:
            with closing(self._fsm.visible.walk(*each)) as walk:
                for key, value in walk:
                    budget -= 1 + len(value or b"") // (16 * KIB)
                    if budget < 0 or expiry.watermark_ms < expiry.stored_deadline(key) <= watermark_ms:
                        found[each] = True
                        break
        return found

    # --- Rounds -------------------------------------------------------------------------------------------------------

    def _deletions(self) -> int:
        """Return the number of hidden keys that the next round deletes.

        While there is a backlog, the key count must fall with each round, however many keys clients write.
        """
        now, keys = self._clock.seconds(), self._fsm.expiry.count
        if self._keys_target is None:
            self._keys_target = keys - DELETES_MIN
        else:
            intervals = max(1, int((now - self._proposed_at) / INTERVAL_SECONDS))  # A busy leader's rounds are long.
            self._keys_target = min(keys, self._keys_target) - min(intervals * DELETES_MIN, DELETES_MAX)
        if self._if_idle != (self._fsm.last_applied, self.reads):
            self._active_at = now
        least = DELETES_MAX if now >= self._active_at + QUIET_SECONDS or now < self._hurries_until else 0
        return min(max(keys - self._keys_target, least), ROUND_ENTRIES_MAX * DELETES_MAX)

    def _propose(self, watermark_ms: int) -> None:
        deletions = self._deletions()
        per_entry = TIGHT_FLUSH_ROWS if self._replica.space.is_tight else DELETES_MAX
        full_entries = max(0, deletions - 1) // per_entry
        events_max = EXPIRY_EVENTS_MAX if self._is_watched() else UNWATCHED_EVENTS_MAX
        last = Expire(watermark_ms, deletions - full_entries * per_entry, events_max)
        self._proposed_at = self._clock.seconds()
        self._if_idle = self._fsm.last_applied + full_entries + 1, self.reads
        self._turns.pending.add(last, None)
        for _ in range(full_entries):
            self._replica.propose(Expire(watermark_ms, per_entry, events_max), lambda result: None)
        self._replica.propose(last, partial(self._on_result, last))

    def _on_result(self, entry: Expire, result: object) -> None:
        """Continue after a round was applied or rejected. The state shows what is left to do in either case."""
        self._is_busy = False
        if not self._fsm.expiry.has_hidden:
            self._keys_target = None
        self.wake()
        self._turns.pending.remove(entry)
