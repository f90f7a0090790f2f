"""Checks that a read view of a group, such as a backup, is a point-in-time snapshot.

A view is correct if it equals a read of all keys at a single instant. To test an instant for one key, a zero-duration
read is added to the key's history, which must remain linearizable. The verdict cannot change between consecutive calls
or returns for that key, so one sample per interval suffices. The view is correct if at least one instant is valid for
every key.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise

from tools.linearizability.checker import Verdict, check_key, steps_by_key
from tools.linearizability.history import Operation
from tools.linearizability.step import Mark, Step

Interval = tuple[float, float]
"""An interval (start, end), in nanoseconds on the history's clock."""


def moments(
    history: Sequence[Operation], view: Mapping[bytes, bytes], keys: Iterable[bytes], began_ns: int, ended_ns: int
) -> list[Interval]:
    """Return the intervals between `began_ns` and `ended_ns` in which all keys may have held their values in the view.

    Keys missing from the view must have been absent. An empty result means that the view is not a point-in-time
    snapshot. All keys are absent at the start of the history.
    """
    steps_of = steps_by_key(history, lambda key: True)
    left: list[Interval] = [(began_ns, ended_ns)]
    for key in sorted(keys):
        left = _intersect(left, moments_of_key(steps_of.get(key, []), view.get(key), left))
        if not left:
            break
    return left


def moments_of_key(steps: Sequence[Step], value: bytes | None, among: Sequence[Interval]) -> list[Interval]:
    """Return the parts of `among` in which a key may have held this value (None for absent).

    Intervals for which the checker is undecided are omitted.
    """
    allowed: list[Interval] = []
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


def _intersect(one: Sequence[Interval], other: Sequence[Interval]) -> list[Interval]:
    """Intersect two lists of intervals. Intervals that merely touch do not overlap."""
    common = [(max(a, c), min(b, d)) for a, b in one for c, d in other]
    return sorted(interval for interval in common if interval[0] < interval[1])
