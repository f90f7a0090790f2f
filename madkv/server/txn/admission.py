"""Decides whether a write proceeds, waits for a turn or a lock, or fails with a conflict."""

from collections.abc import Collection
from typing import NamedTuple

from madkv.errors import InvalidArgument
from madkv.server.txn.lock_waits import LockWaits
from madkv.server.txn.turns import Owner, Turn, TurnQueue
from madkv.wire.transactions import Verdict, encode_verdict
from madkv.wire.turns import Range
from madkv.wire.two_phase import check_participant, conflicting, decode_prepare
from madkv.wire.writes import COMMIT, PREPARE, Write


class Clearance(NamedTuple):
    """The decision for one write."""

    write: Write
    """The write to propose."""
    refusal: bytes | InvalidArgument | None = None
    """The outcome of a write that must not be proposed. It is not recorded in the session."""
    waits: bool = False
    """Whether it is blocked by a lock or by `turn`."""
    turn: Turn | None = None
    modified: Collection[Range] = ()
    """The keys and ranges that a write blocked by a turn would modify."""


def admit(write: Write, owner: Owner, turns: TurnQueue, locks: LockWaits) -> Clearance:
    """Decide whether to admit a write. `owner` identifies the write's own turn, if it has one."""
    footprint = locks.footprint(write)
    if write[0] == PREPARE:
        try:
            check_participant(decode_prepare(write[3]).checks)
        except InvalidArgument as error:  # the state machine would answer Busy forever
            return Clearance(write, error)
        # A PREPARE never waits, because other requests may be waiting for its transaction's locks in other groups. Keys
        # covered by its own turn are exempt from claims: the turn has already waited for earlier claims, and takes
        # priority over later ones.
        uncovered = turns.uncovered(footprint, owner)
        found = turns.blocking(uncovered, owner)
        key = found[0] if found else locks.claimed(uncovered) or locks.overdue(footprint)
        return Clearance(write, None if key is None else encode_verdict(Verdict(conflict=key)))
    modified = {each: True for each, is_written in footprint.items() if is_written}
    found = turns.blocking(modified, owner)
    if found is None:
        return Clearance(write, waits=locks.holder_for(write) is not None)
    if write[0] == COMMIT:
        # The leader cannot simply respond with a conflict. The request may be a retry of a COMMIT that has already
        # taken effect or is about to, and the client would then wrongly abort the participants.
        kind, sequence, routed_by, value = write
        return Clearance((kind, sequence, routed_by, conflicting(kind, value, found[0])))
    return Clearance(write, waits=True, turn=found[1], modified=modified)
