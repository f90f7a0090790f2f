"""Checks that every Scan in a history is atomic: all its pairs must belong to a single point in time.

The calls that wrote or observed a value bound the interval in which it was current. If a value was written only once,
all its calls are ordered before all calls of its successor. So if a call of value v returned before a call of value w
started, v came first: v was gone by the time the first call of w returned, and w appeared after the last call of v
started. A Scan is atomic only if the intervals of all its values intersect.

This finds every Scan that contradicts the timing of other calls. It does not compare Scans with each other.
"""

import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate

from tools.linearizability.history import Operation
from tools.linearizability.lines import show
from tools.linearizability.step import Step

Value = bytes | None
Span = tuple[float, float]
"""The interval (start, end) in which a value may have been current."""
UNBOUNDED = -math.inf, math.inf


class Times:
    """Time bounds of the calls that wrote or observed one value."""

    def __init__(self, value: Value) -> None:
        self.value = value
        self.returned = math.inf
        """The earliest return time."""
        self.called = -math.inf
        """The latest invocation time."""

    def add(self, step: Step) -> None:
        """Extend the bounds with a step."""
        self.returned = min(self.returned, step.returned)
        self.called = max(self.called, step.called)


def spans(steps: Sequence[Step]) -> dict[Value, Span]:
    """Return the span of each observed value of a key, omitting values that were written more than once.

    Absence (None) is included only if the key was never deleted.
    """
    writes = Counter([step.leaves for step in steps])
    observed = {step.expects for step in steps}
    times: dict[Value, Times] = {}
    begins: dict[Value, float] = {None: -math.inf}
    for step in steps:
        leaves, expects = step.leaves, step.expects
        if isinstance(leaves, bytes) and writes[leaves] == 1 and (leaves in observed or not step.optional):
            times.setdefault(leaves, Times(leaves)).add(step)
            begins[leaves] = step.called
        if (isinstance(expects, bytes) and writes[expects] == 1) or (expects is None and None not in writes):
            times.setdefault(expects, Times(expects)).add(step)
    by_call = sorted(times.values(), key=lambda each: each.called)
    calls = [each.called for each in by_call]
    # Keep the two earliest returns of each suffix and the two latest calls of each prefix, because one of the two may
    # belong to the value itself.
    none: tuple[Times, ...] = ()
    returns = list(accumulate(reversed(by_call), _two_earliest, initial=none))[::-1]
    by_return = sorted(times.values(), key=lambda each: each.returned)
    returned = [each.returned for each in by_return]
    latest = list(accumulate(by_return, _two_latest, initial=none))
    found: dict[Value, Span] = {}
    for value, own in times.items():
        if value not in begins:
            continue
        later = returns[0 if value is None else bisect_right(calls, own.returned)]
        earlier = none if value is None else latest[bisect_left(returned, own.called)]
        found[value] = (
            max([begins[value], *[each.called for each in earlier if each is not own][:1]]),
            min([math.inf, *[each.returned for each in later if each is not own][:1]]),
        )
    return found


def _two_earliest(some: tuple[Times, ...], other: Times) -> tuple[Times, ...]:
    return tuple(sorted((*some, other), key=lambda each: each.returned)[:2])


def _two_latest(some: tuple[Times, ...], other: Times) -> tuple[Times, ...]:
    return tuple(sorted((*some, other), key=lambda each: -each.called)[:2])


def torn_scan(history: Iterable[Operation], steps_of: Mapping[bytes, Sequence[Step]]) -> str | None:
    """Describe the first non-atomic Scan, or return None. `steps_of` maps each key to its steps."""
    known = sorted(steps_of)
    spans_of: dict[bytes, dict[Value, Span]] = {}
    for scan in history:
        if scan.kind != "SCAN" or scan.returned_ns is None or scan.value is None:
            continue
        assert isinstance(scan.result, tuple)
        found = dict(scan.result)
        last_begin: tuple[float, bytes] = scan.called_ns, b""
        first_end: tuple[float, bytes] = scan.returned_ns, b""
        for key in known[bisect_left(known, scan.key) : bisect_right(known, scan.value)]:
            if key not in spans_of:
                spans_of[key] = spans(steps_of[key])
            begin, end = spans_of[key].get(found.get(key), UNBOUNDED)
            last_begin, first_end = max(last_begin, (begin, key)), min(first_end, (end, key))
        if last_begin[0] > first_end[0]:
            return (
                f"client {scan.client}: SCAN {show(scan.key)} {show(scan.value)} shows no single point in time: "
                f"its value of {show(first_end[1])} was gone before that of {show(last_begin[1])} was written"
            )
    return None
