"""The leader's side of TTL expiry: proposes the entries that advance the expiry watermark and delete hidden keys.

Hiding keys is urgent and takes constant time. Deleting them costs time for each key, so a busy leader spreads it out.

A turn defers such an entry like any write to the keys that it would hide or delete. Otherwise a transaction, scan or
backup could never finish in a range whose keys keep expiring.
"""

from contextlib import closing
from functools import partial
from itertools import islice
from math import inf

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from madkv.errors import NotLeader
from madkv.replica.replica import Replica
from madkv.server.txn.footprints import NO_END
from madkv.server.txn.turns import Deferral, TurnQueue
from madkv.state.operations import Expire
from madkv.state.state_machine import StateMachine
from madkv.wire.turns import Footprint, condensed, key_range

INTERVAL_SECONDS = 0.025
"""The minimum time between two expiry entries."""
POLL_SECONDS = 0.25
"""The longest wait for a deadline. A new leader's group time jumps forward once it has applied its log."""
DELETES_MIN, DELETES_MAX = 64, 1000
"""The number of hidden keys that an entry deletes while clients are writing, and while they are not. The former is on
top of the number of keys that got a TTL meanwhile, so that deletion keeps up with them.
"""


class Expirer:
    """Proposes expiry entries, one at a time, while its replica is the leader."""

    _replica: Replica
    _machine: StateMachine

    def __init__(self, clock: IReactorTime, turns: TurnQueue) -> None:
        self._clock = clock
        self._turns = turns
        self._is_running = False
        self._is_busy = False  # whether an entry is deferred or proposed
        self._timer: IDelayedCall | None = None
        self._proposed_at = -inf
        self._index = self._keys = 0  # the applied index and the number of expiring keys after the last entry

    def attach(self, replica: Replica) -> None:
        """Expire the keys of this replica."""
        assert isinstance(replica.state_machine, StateMachine)
        self._replica, self._machine, self._is_running = replica, replica.state_machine, True
        self._machine.expiry.on_earlier = self.wake
        self.wake()

    def stop(self) -> None:
        """Propose no further entries."""
        self._is_running = False
        self._cancel_timer()

    def wake(self) -> None:
        """Check the next deadline soon. Call this when it, or the leader, may have changed."""
        if self._is_running and not self._is_busy and self._has_deadline:
            self._wait(0.0)

    @property
    def _has_deadline(self) -> bool:
        return self._replica.leads and self._machine.expiry.next_deadline_ms is not None

    def _wait(self, seconds: float) -> None:
        self._cancel_timer()
        self._timer = self._clock.callLater(seconds, self._check)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        """Submit an entry, or wait until one is due."""
        self._timer = None
        machine, deadline_ms = self._machine, self._machine.expiry.next_deadline_ms
        if deadline_ms is None or not self._replica.leads:
            return
        now, now_ms = self._clock.seconds(), self._replica.now_ms()
        seconds = max((deadline_ms + 1 - now_ms) / 1000, self._proposed_at + INTERVAL_SECONDS - now)
        if seconds > 0:
            self._wait(min(max(seconds, 0.001), POLL_SECONDS))
            return
        deletes = DELETES_MAX
        if machine.last_applied != self._index:
            deletes = min(DELETES_MAX, DELETES_MIN + max(0, machine.expiring_keys - self._keys))
        # The index may be on disk. Within a read, the replica releases its LMDB reader afterwards, and handles Damaged.
        self._replica.peek(b"", partial(self._submit, Expire(now_ms - 1, deletes)))

    def _submit(self, entry: Expire, read: object) -> None:
        """Propose an entry, or hand it to the turn that defers it."""
        if isinstance(read, NotLeader):
            return
        footprint = self._footprint(entry) if self._turns.turns else {}
        found = self._turns.blocking(footprint, (self, 0))
        self._is_busy = True
        if found is None:
            self._propose(entry)
        else:  # The entry keeps its watermark: a later one could hide the keys of a turn that has started meanwhile.
            deferral = Deferral(condensed(footprint), self._clock.seconds(), partial(self._propose, entry))
            found[1].deferred.append(deferral)

    def _footprint(self, entry: Expire) -> Footprint:
        """Return the keys that an entry would delete or hide, or all keys if they are too many to list."""
        expiry = self._machine.expiry
        with closing(expiry.upcoming(expiry.watermark_ms, 0)) as hidden:
            rows = list(islice(hidden, entry.deletions))
        with closing(expiry.upcoming(entry.watermark_ms, expiry.watermark_ms)) as due:
            rows += islice(due, DELETES_MAX)
            if next(due, None) is not None:
                return {(b"", NO_END): True}
        return {key_range(key): True for _, key in rows}

    def _propose(self, entry: Expire) -> None:
        self._proposed_at = self._clock.seconds()
        self._turns.pending.add(entry, None)
        self._replica.propose(entry, partial(self._on_result, entry))

    def _on_result(self, entry: Expire, result: object) -> None:
        """Continue after an entry was applied or rejected. The state shows what is left to do in either case."""
        self._is_busy = False
        self._index, self._keys = self._machine.last_applied, self._machine.expiring_keys
        self.wake()
        self._turns.pending.remove(entry)
