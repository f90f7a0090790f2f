"""Checks that a history of keys with TTLs is linearizable, and that each key expires in time.

Each key is a register that holds a value and the write that set its TTL. Expiry is a step that no client takes. The
search (Wing and Gong, 1993) may insert it once the TTL can have run out, and must insert it once a healthy store would
have hidden the key. Only the clients' observations are used, never the replicas' deadlines.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import attrs

from tools.linearizability.checker import CONFIGURATIONS_MAX, Finding, Verdict
from tools.linearizability.step import Mark

LATE_SECONDS_MAX = 0.1
"""How long a healthy store may serve a key after its TTL has run out."""
STEP_SECONDS = 0.5
"""Below format level 5, a deadline is rounded up by at most this much."""
ROUNDING_SECONDS = 0.002
"""Group time and TTLs are whole milliseconds."""
CALLS_SHOWN = 4


@attrs.frozen(eq=False)
class Access:
    """What one call observed of one key, and how it changed the key. Times are in seconds.

    If the outcome is unknown, `returned` is infinite. The call then either had no effect, or met its conditions.
    """

    what: str
    key: bytes
    called: float
    returned: float = math.inf
    found: bytes | Mark | None = Mark.ANY
    left: float | Mark | None = Mark.ANY
    """The result of `seconds_left`."""
    leaves: bytes | Mark | None = Mark.KEEP
    seconds: float | Mark | None = Mark.KEEP
    """The new TTL."""
    added: int = 0
    """The amount of an `add`, which sets its TTL only if it creates the key."""

    def __str__(self) -> str:
        facts = {"found": self.found, "left": self.left, "leaves": self.leaves, "seconds": self.seconds}
        said = ", ".join(
            f"{name} {getattr(fact, 'name', fact)}" for name, fact in facts.items() if fact not in (Mark.ANY, Mark.KEEP)
        )
        return f"{self.what} from {self.called:.4f} to {self.returned:.4f} s ({said})"


Register = tuple[bytes | None, Access | None]
"""A key's value, and the write that set its TTL."""
ABSENT: Register = None, None


@attrs.frozen
class Timing:
    """What is known about group time, which the clients cannot see."""

    clock_error: float
    """The maximum drift of a clock: 0.1 means 10 % fast or slow."""
    jumps: Sequence[tuple[float, float]] = ()
    """When a clock jumped ahead, and by how many seconds."""
    healthy_since: float = math.inf
    """From this time on, the store is healthy and at format level 5, and no transaction has a turn."""

    def least_left(self, write: Access, at: float) -> float:
        """Return the least that can remain of a write's TTL at this time."""
        assert not isinstance(write.seconds, Mark | None)
        jumped = sum([seconds for when, seconds in self.jumps if write.called <= when <= at])
        return write.seconds - (at - write.called) * (1 + self.clock_error) - jumped - ROUNDING_SECONDS

    def most_left(self, write: Access) -> float:
        """Return the most that can remain of a write's TTL."""
        assert not isinstance(write.seconds, Mark | None)
        return write.seconds + (STEP_SECONDS if write.called < self.healthy_since else ROUNDING_SECONDS)

    def gone_by(self, write: Access) -> float:
        """Return the time from which no new call may find the key, unless its TTL is changed."""
        running_since = max(write.returned, self.healthy_since)
        return running_since + self.most_left(write) / (1 - self.clock_error) + LATE_SECONDS_MAX


def check(history: Iterable[Access], timing: Timing) -> Finding:
    """Check a history over any number of keys, all initially absent."""
    by_key: defaultdict[bytes, list[Access]] = defaultdict(list)
    for access in sorted(history, key=lambda each: each.called):
        by_key[access.key].append(access)
    for key, accesses in by_key.items():
        verdict, stuck = _search(accesses, timing)
        if verdict is Verdict.UNDECIDED:
            return Finding(verdict, f"the check of {key!r} ran out of memory")
        if verdict is Verdict.VIOLATION:
            before = [each for each in accesses if each is not stuck and each.called <= stuck.returned]
            shown = "; ".join(map(str, before[-CALLS_SHOWN:]))
            return Finding(verdict, f"{key!r} {_diagnose(accesses, timing)}: {stuck}, after {shown}")
    return Finding(Verdict.OK)


def _diagnose(accesses: Sequence[Access], timing: Timing) -> str:
    """Name the bound without which the history would be valid."""
    if _search(accesses, attrs.evolve(timing, healthy_since=math.inf))[0] is Verdict.OK:
        return "outlives its TTL"
    if _search(accesses, attrs.evolve(timing, jumps=[(each.called, math.inf) for each in accesses]))[0] is Verdict.OK:
        return "expires early"
    return "has a value or TTL that no order explains"


def _search(accesses: Sequence[Access], timing: Timing) -> tuple[Verdict, Access]:
    """Search for a valid order of accesses, which are sorted by call time.

    Return the verdict, and the latest access that was due but not yet placed.
    """
    by_return = sorted(range(len(accesses)), key=lambda number: accesses[number].returned)
    stack: list[tuple[int, int, Register]] = [(0, 0, ABSENT)]  # bit set of placed accesses, position in `by_return`
    optional = sum(1 << number for number, access in enumerate(accesses) if access.returned == math.inf)
    seen: defaultdict[tuple[int, Register], list[int]] = defaultdict(list)  # the sets of optional accesses placed

    def push(placed: int, due: int, register: Register) -> None:
        """Add a configuration, unless the same state was reached with only some of its optional accesses."""
        earlier = seen[placed & ~optional, register]
        if all(each & ~placed for each in earlier):
            earlier.append(placed & optional)
            stack.append((placed, due, register))

    furthest = 0
    for _ in range(CONFIGURATIONS_MAX):
        if not stack:
            break
        placed, due, register = stack.pop()
        while due < len(accesses) and placed >> by_return[due] & 1:
            due += 1
        if due == len(accesses) or (horizon := accesses[by_return[due]].returned) == math.inf:
            return Verdict.OK, accesses[-1]
        furthest = max(furthest, due)
        # The stack tries these last to first: expiry and calls with unknown outcomes only if nothing else helps.
        if register[1] is not None and timing.least_left(register[1], horizon) <= 0:
            push(placed, due, ABSENT)
        for number in sorted(_eligible(accesses, placed, horizon), key=lambda each: -accesses[each].returned):
            if _fits(accesses[number], register, timing):
                push(placed | 1 << number, due, _after(accesses[number], register))
    return Verdict.UNDECIDED if stack else Verdict.VIOLATION, accesses[by_return[furthest]]


def _eligible(accesses: Sequence[Access], placed: int, horizon: float) -> Iterator[int]:
    for number, access in enumerate(accesses):
        if access.called >= horizon:  # Every call takes time, so it follows one that returned as it started.
            return
        if not placed >> number & 1:
            yield number


def _fits(access: Access, register: Register, timing: Timing) -> bool:
    value, write = register
    if access.found not in (Mark.ANY, value) and (access.found is not Mark.PRESENT or value is None):
        return False
    if write is None:
        return access.left in (Mark.ANY, None)
    if access.called > timing.gone_by(write) or access.left is None:
        return False
    if isinstance(access.left, Mark):
        return True
    return timing.least_left(write, access.returned) <= access.left <= timing.most_left(write)


def _after(access: Access, register: Register) -> Register:
    value, write = register
    if access.seconds is not Mark.KEEP and not (access.added and value is not None):
        write = None if access.seconds is None else access
    if access.added:
        value = b"%d" % (int(value or 0) + access.added)
    elif not isinstance(access.leaves, Mark):
        value = access.leaves
    return ABSENT if value is None else (value, write)
