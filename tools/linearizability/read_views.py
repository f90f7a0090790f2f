"""Checks whether a cut of a group, such as a backup, shows its state as of one point in time.

A cut is correct if it equals a read of all keys at one moment. To test a moment for one key, a read that begins and
ends at this moment is added to the key's history, and the checker looks for an order that explains all answers. The
result cannot change between two consecutive calls or returns for the same key. So it is enough to test one moment in
each interval between them. The cut is correct if all keys together allow at least one moment.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from tools.linearizability.checker import Verdict, check_key, steps_by_key
from tools.linearizability.history import Operation
from tools.linearizability.step import Mark, Step

Stretch = tuple[float, float]
"""The first and the last moment of an interval, in nanoseconds of the history's clock."""


def moments(
    history: Sequence[Operation], cut: Mapping[bytes, bytes], keys: Iterable[bytes], began_ns: int, ended_ns: int
) -> list[Stretch]:
    """Return the moments from `began_ns` to `ended_ns` at which all keys may have had the values of the cut.

    Keys that the cut does not contain must have been absent. The result is empty if the cut does not show the state of
    one moment. No key existed at the beginning of the history.
    """
    steps_of = steps_by_key(history, lambda key: True)
    left: list[Stretch] = [(began_ns, ended_ns)]
    for key in sorted(keys):
        left = _both(left, moments_of_key(steps_of.get(key, []), cut.get(key), left))
        if not left:
            break
    return left


def moments_of_key(steps: Sequence[Step], value: bytes | None, among: Sequence[Stretch]) -> list[Stretch]:
    """Return the moments in `among` at which a key may have had this value; None stands for an absent key.

    Moments for which the checker reaches no decision are left out.
    """
    allowed: list[Stretch] = []
    for began, ended in among:
        inside = {at for step in steps for at in (step.called, step.returned) if began < at < ended}
        for start, end in pairwise([began, *sorted(inside), ended]):
            at = (start + end) / 2
            if check_key([*steps, Step(at, at, value, Mark.KEEP)], None) is Verdict.OK:
                if allowed and allowed[-1][1] == start:
                    allowed[-1] = allowed[-1][0], end
                else:
                    allowed.append((start, end))
    return allowed


def _both(one: Sequence[Stretch], other: Sequence[Stretch]) -> list[Stretch]:
    """Return the moments that are in both lists. Intervals that only touch have none in common."""
    common = [(max(a, c), min(b, d)) for a, b in one for c, d in other]
    return sorted(stretch for stretch in common if stretch[0] < stretch[1])
