"""Tells a client that its partition map is old, if the leader that it looks for has moved.

A client asks for a new map when a group refuses a key with a newer epoch. If only an address has changed, no key is
refused: the other replicas send the client to the leader, it tries the old address in vain, and comes back. So a
replica refuses the calls of such a client with the newer epoch for a moment, if the replica itself still hears from
that leader. The calls are not executed, and clients repeat them.
"""

from collections.abc import Callable

from madkv.errors import MadKVError, NotLeader, WrongPartition

FIRST_EPOCH = 1
"""The epoch of the first map. No node has moved yet."""
BACK_SECONDS_MIN = 0.1
"""A call that arrives earlier was sent together with the last one: the client has not come back."""
BACK_SECONDS_MAX = 10.0
"""A call that arrives later has another reason."""
TELL_SECONDS = 0.3
"""For how long a client gets the newer epoch. One refusal is not enough: not every call leads to a new map."""


class StaleMapDetector:
    """Remembers where a replica that does not lead has sent the client of one connection."""

    __slots__ = ("_leader", "_refused", "_sent")

    def __init__(self) -> None:
        self._leader: int | None = None
        self._sent = 0.0  # when the client was sent to that leader
        self._refused: float | None = None  # since when its calls are refused with the newer epoch

    def answer(self, refusal: NotLeader, now: float, epoch: int, silence: Callable[[], float]) -> MadKVError:
        """Return the error to answer with: this refusal, or WrongPartition if the client's map seems to be old.

        `epoch` is that of the group. `silence` returns the seconds since this replica has heard from the leader.
        """
        if epoch <= FIRST_EPOCH or refusal.leader is None:
            return refusal
        away = now - self._sent
        is_back = refusal.leader == self._leader and BACK_SECONDS_MIN <= away < BACK_SECONDS_MAX
        if self._refused is None and is_back and silence() < away:
            self._refused = now
        if self._refused is not None and now < self._refused + TELL_SECONDS:
            why = f"the leader, replica {refusal.leader}, may have moved: ask a manager for the partition map"
            return WrongPartition(why, epoch)
        if self._refused is not None or refusal.leader != self._leader or away >= BACK_SECONDS_MAX:
            self._leader, self._sent, self._refused = refusal.leader, now, None
        return refusal
