"""Shrinks a non-linearizable history to a minimal counterexample and describes it in prose.

Every shrinking move only removes information, so if the reduced steps of a key are not linearizable, neither are the
original ones. The moves are:

* truncate the end: drop steps that were called later, and treat the outcomes of pending ones as unknown;
* truncate the start: drop steps that had returned, treat the outcomes of pending ones as unknown, and allow any initial
  value;
* drop a read;
* ignore the response to a write, but keep the write;
* drop a write whose result no other step expects: any valid order stays valid without it;
* treat the outcome of a write as unknown: it may have taken effect at any time after its call, or never.

The remaining steps are listed individually, except for unobserved writes with unknown outcomes, which are only counted.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from operator import attrgetter

import attrs

from tools.linearizability.checker import Verdict, check_key
from tools.linearizability.history import Operation
from tools.linearizability.lines import show
from tools.linearizability.step import Mark, Step

DEAD_ENDS_MAX = 6
"""The maximum number of failing orders to describe individually. Beyond this, one summary sentence replaces them."""
SHOWN_BYTES = 32
"""The number of bytes of a long value that are shown."""

OutOfTime = Callable[[], bool]
Chosen = Callable[[Step], bool]
"""A predicate that selects the steps to which a move applies."""
Move = Callable[[Sequence[Step], Chosen], list[Step]]


@attrs.frozen
class Counterexample:
    """A counterexample: steps of one key that cannot be linearized.

    `initial` is None if the key was initially absent, and Mark.UNKNOWN if it may have held any value.
    """

    key: bytes
    steps: list[Step]
    initial: Mark | None

    def shown(self) -> list[Step]:
        """Return the steps that the explanation lists, in invocation order."""
        seen = {step.expects for step in self.steps if step.returned < math.inf}
        named = [step for step in self.steps if step.returned < math.inf or step.leaves in seen]
        return sorted(named, key=attrgetter("called"))


def shortest(key: bytes, steps: Sequence[Step], out_of_time: OutOfTime) -> Counterexample:
    """Shrink the steps of a non-linearizable key. On timeout, return the smallest counterexample so far."""
    initial: Mark | None = None

    def broken(some: Sequence[Step], cell: Mark | None) -> bool:
        return not out_of_time() and check_key(some, cell, out_of_time) is Verdict.VIOLATION

    def shrink(weaken: Move) -> list[Step]:
        return _shrink(best, weaken, lambda some: broken(some, initial))

    def without_beginning() -> tuple[list[Step], Mark | None]:
        starts = sorted({step.called for step in best}, reverse=True)
        start = _first(len(starts), lambda place: broken(_since(best, starts[place]), Mark.UNKNOWN))
        return (_since(best, starts[start]), Mark.UNKNOWN) if start < len(starts) else (best, initial)

    ends = sorted({step.returned for step in steps if step.returned < math.inf})
    end = _first(len(ends), lambda place: broken(_until(steps, ends[place]), initial))
    best = _until(steps, ends[end]) if end < len(ends) else list(steps)

    written = {step.leaves for step in best}
    for step in best:
        if isinstance(step.expects, bytes) and step.expects not in written:
            return Counterexample(key, [step], None)

    best, initial = without_beginning()
    best = shrink(_without_answers)
    best = shrink(_without_reads)
    best = shrink(_without_idle_writes)
    best, initial = without_beginning()
    best = shrink(_with_unknown_outcomes)
    best = shrink(_without_idle_writes)
    return Counterexample(key, best, initial)


def _first(count: int, holds: Callable[[int], bool]) -> int:
    """Binary-search for the first index below `count` that satisfies `holds`; return `count` if there is none."""
    low, high = 0, count
    while low < high:
        middle = (low + high) // 2
        if holds(middle):
            high = middle
        else:
            low = middle + 1
    return low


def _until(steps: Sequence[Step], end: float) -> list[Step]:
    early = [step for step in steps if step.called <= end and (step.returned <= end or step.leaves is not Mark.KEEP)]
    return [step if step.returned <= end else _optional(step)._replace(returned=math.inf) for step in early]


def _since(steps: Sequence[Step], start: float) -> list[Step]:
    late = [step for step in steps if step.returned >= start]
    return _with_unknown_outcomes(late, lambda step: step.called < start)


def _optional(step: Step) -> Step:
    return step._replace(expects=Mark.ANY, optional=True)


def _with_unknown_outcomes(steps: Sequence[Step], chosen: Chosen) -> list[Step]:
    return [_optional(step) if chosen(step) else step for step in _without_reads(steps, chosen)]


def _without_reads(steps: Sequence[Step], chosen: Chosen) -> list[Step]:
    return [step for step in steps if not (chosen(step) and step.leaves is Mark.KEEP)]


def _without_answers(steps: Sequence[Step], chosen: Chosen) -> list[Step]:
    return [
        step._replace(expects=Mark.ANY) if chosen(step) and step.leaves is not Mark.KEEP else step for step in steps
    ]


def _without_idle_writes(steps: Sequence[Step], chosen: Chosen) -> list[Step]:
    expected = {step.expects for step in steps}

    def idle(step: Step) -> bool:
        if step.leaves is Mark.KEEP or step.leaves in expected:
            return False
        return step.leaves is None or Mark.PRESENT not in expected

    return [step for step in steps if not (chosen(step) and idle(step))]


def _shrink(
    steps: list[Step],
    weaken: Move,
    broken: Callable[[Sequence[Step]], bool],
) -> list[Step]:
    """Apply a move to as many steps as possible, halving the chunk size after each pass."""
    size = len(steps)
    while size:
        place = 0
        while place < len(steps):
            chunk = set(steps[place : place + size])
            attempt = weaken(steps, chunk.__contains__)
            if attempt != steps and broken(attempt):
                place += size - (len(steps) - len(attempt))
                steps = attempt
            else:
                place += size
        size //= 2
    return steps


# --- Reporting -------------------------------------------------------------------------------------------------------
def describe_violation(counterexample: Counterexample, origin_ns: int) -> list[str]:
    """Return a numbered list of the calls and their responses, followed by the reasons why no order fits.

    Times are in milliseconds since `origin_ns`.
    """
    shown = counterexample.shown()
    lines = [f"About the key {_text(counterexample.key)}, with times in ms since the first call:"]
    lines += [
        f"{number}. {_describe_step(step, counterexample.key, origin_ns)}" for number, step in enumerate(shown, 1)
    ]
    uncounted = len(counterexample.steps) - len(shown)
    if uncounted:
        lines.append(
            f"{uncounted} more {'write' if uncounted == 1 else 'writes'} of this key may have taken effect in that "
            "time; no outcome or timing of theirs explains the responses above."
        )
    if counterexample.initial is Mark.UNKNOWN:
        lines.append("Whatever the key held before:")
    return lines + [f"   {reason}" for reason in _reasons(counterexample, shown)]


def _describe_step(step: Step, key: bytes, origin_ns: int) -> str:
    operation = step.source
    assert operation is not None
    call = f"{operation.kind} {_text(operation.key)}" + (f" {_text(operation.value)}" if operation.value else "")
    who = f"Client {operation.client} called {call} at {_ms(operation.called_ns, origin_ns)}"
    if step.optional:
        return f"{who}; when it took effect, if it did, does not matter here."
    return f"{who} and at {_ms(operation.returned_ns, origin_ns)} got {_answer(operation, key)}."


def _ms(at_ns: int | None, origin_ns: int) -> str:
    return "an unknown time" if at_ns is None else f"{(at_ns - origin_ns) / 1e6:.3f}"


def _answer(operation: Operation | None, key: bytes) -> str:
    """Format the response that the client received for this key."""
    assert operation is not None
    result = operation.result
    if isinstance(result, tuple):
        found = dict(result).get(key)
        return f"{_text(key)} = {_text(found)}"
    if isinstance(result, bool):
        return "found" if result else "not_found"
    return _text(result)


def _holds(cell: bytes | Mark | None) -> str:
    return "holds nothing" if cell is None else f"holds {_text(cell)}"


def _text(value: bytes | Mark | None) -> str:
    if not isinstance(value, bytes):
        return "null" if value is None else "any value"
    return show(value, SHOWN_BYTES, 0)


def _reasons(counterexample: Counterexample, shown: Sequence[Step]) -> list[str]:
    written = {step.leaves for step in counterexample.steps}
    for number, step in enumerate(shown, 1):
        value = step.expects
        if counterexample.initial is None and isinstance(value, bytes) and value not in written:
            return [f"{number} got {_text(value)}, but no write of that value had started before {number} returned."]
    reasons: list[str] = []
    for reason in _dead_ends(counterexample, shown):
        if reason in reasons:
            continue
        if len(reasons) == DEAD_ENDS_MAX:
            return ["No order of these calls that respects real time explains all the responses."]
        reasons.append(reason)
    return reasons


def _dead_ends(counterexample: Counterexample, shown: Sequence[Step]) -> Iterator[str]:
    """Yield a description of each candidate order, up to the point where it fails."""
    stack: list[tuple[tuple[int, ...], bytes | Mark | None]] = [((), counterexample.initial)]
    while stack:
        placed, cell = stack.pop()
        left = [place for place in range(len(shown)) if place not in placed]
        horizon = min((shown[place].returned for place in left if not shown[place].optional), default=math.inf)
        possible = [place for place in left if shown[place].called <= horizon]
        fitting = [place for place in possible if _fits(shown[place].expects, cell)]
        for place in reversed(fitting):
            step = shown[place]
            then = step.leaves
            if then is Mark.KEEP:
                then = step.expects if cell is Mark.UNKNOWN else cell
            stack.append(((*placed, place), then))
        if not fitting:
            candidates = [f"{place + 1} (got {_answer(shown[place].source, counterexample.key)})" for place in possible]
            state = f"{_after(placed)} the key {'may hold anything' if cell is Mark.UNKNOWN else _holds(cell)}"
            yield f"{state}, but the next call must be {' or '.join(candidates)}."


def _after(placed: Sequence[int]) -> str:
    return "After " + ", ".join(str(place + 1) for place in placed) if placed else "Initially"


def _fits(expects: bytes | Mark | None, cell: bytes | Mark | None) -> bool:
    if expects is Mark.ANY or cell is Mark.UNKNOWN:
        return True
    return cell is not None if expects is Mark.PRESENT else expects == cell
