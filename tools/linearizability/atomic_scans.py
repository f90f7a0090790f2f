"""Checks whether each Scan of a history shows one point in time, and not each of its pairs another one.

The calls that wrote or observed a value tell when it was there. If the value was written only once, all its calls come
before all calls of the next one. So if a call of value v returned before a call of value w began, v was there first. It
had gone when the first call of w returned, and w came after the last call of v had begun. A Scan shows one point in
time only if there is one at which all its values can have been there.

This finds every Scan that contradicts the times of other calls. It does not compare Scans with each other.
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
"""When a value may have been there: from the first time to the second."""
EVER = -math.inf, math.inf


class Times:
    """The calls that wrote or observed one value."""

    def __init__(self, value: Value) -> None:
        self.value = value
        self.returned = math.inf
        """When the first one had returned."""
        self.called = -math.inf
        """When the last one began."""

    def add(self, step: Step) -> None:
        """Add a call."""
        self.returned = min(self.returned, step.returned)
        self.called = max(self.called, step.called)


def spans(steps: Sequence[Step]) -> dict[Value, Span]:
    """Return when each observed value of a key may have been there. Values that were written repeatedly are left out.

    No value (None) is included only if the key was never deleted.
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
    # The two earliest returns from each place on, and the two latest calls up to it: one may be the value's own.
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
    """Return why a Scan does not show one point in time; None if all do. `steps_of` has the steps of each key."""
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
            begin, end = spans_of[key].get(found.get(key), EVER)
            last_begin, first_end = max(last_begin, (begin, key)), min(first_end, (end, key))
        if last_begin[0] > first_end[0]:
            return (
                f"client {scan.client}: SCAN {show(scan.key)} {show(scan.value)} shows no single point in time: "
                f"its value of {show(first_end[1])} had gone before that of {show(last_begin[1])} came"
            )
    return None
