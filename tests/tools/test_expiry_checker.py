"""The checker of TTL histories accepts what a correct store may do, and names what it must not."""

import math

import pytest

from tools.linearizability.checker import Verdict
from tools.linearizability.expiry import Access, Timing, check
from tools.linearizability.step import Mark

HEALTHY, FAULTY = Timing(0.0, healthy_since=0.0), Timing(0.0)
EARLY, LATE, UNEXPLAINED = "expires early", "outlives its TTL", "no order explains"


def call(at: float, seconds_taken: float = 0.01, **facts: object) -> Access:
    return Access("call", b"k", at, at + seconds_taken, **facts)


PUT = call(0, found=None, leaves=b"7", seconds=10)


@pytest.mark.parametrize(
    ("later", "timing"),
    [
        ([call(9.9, found=b"7", left=0.1), call(10.1, found=b"7"), call(10.2, found=None, left=None)], HEALTHY),
        ([call(9.9, 0.2, found=None)], HEALTHY),
        ([call(99, found=b"7", left=9.5)], FAULTY),
        ([call(9.2, found=None)], Timing(0.1)),
        ([call(2, found=None)], Timing(0.0, jumps=[(1, 60)])),
        ([call(1, found=Mark.PRESENT, seconds=None), call(99, found=b"7", left=None)], HEALTHY),
        ([call(1, math.inf, found=Mark.PRESENT, seconds=1), call(2, left=8.0), call(3, found=None)], HEALTHY),
        ([call(1, found=b"7", added=1, seconds=99), call(2, found=b"8", left=8.0)], HEALTHY),
        ([call(11, found=None, added=1, seconds=99), call(12, found=b"1", left=98.0)], HEALTHY),
    ],
)
def test_a_valid_history_is_accepted(later: list[Access], timing: Timing) -> None:
    assert check([PUT, *later], timing).verdict is Verdict.OK


@pytest.mark.parametrize(
    ("later", "timing", "why"),
    [
        ([call(9.9, found=None)], FAULTY, EARLY),
        ([call(1, left=8.0)], FAULTY, EARLY),
        ([call(2, found=None)], Timing(0.0, jumps=[(3, 60)]), EARLY),
        ([call(10.2, found=b"7")], HEALTHY, LATE),
        ([call(31, found=b"7")], Timing(0.0, healthy_since=20), LATE),
        ([call(1, found=b"7", left=None)], FAULTY, UNEXPLAINED),
        ([call(1, left=60.0)], FAULTY, UNEXPLAINED),
        ([call(11, 1, found=None), call(12, found=b"7")], FAULTY, UNEXPLAINED),
        ([call(11, found=None), call(12, found=Mark.PRESENT, seconds=5)], FAULTY, UNEXPLAINED),
        ([call(1, found=Mark.PRESENT, seconds=None), call(2, left=9.0, leaves=b"8")], FAULTY, UNEXPLAINED),
    ],
)
def test_a_violation_is_named(later: list[Access], timing: Timing, why: str) -> None:
    finding = check([PUT, *later], timing)
    assert finding.verdict is Verdict.VIOLATION and why in finding.why


def test_many_unknown_outcomes_do_not_exhaust_the_search() -> None:
    unknown = [call(1, math.inf, leaves=b"%d" % number, seconds=99) for number in range(10, 35)]
    assert check([PUT, *unknown, call(2, found=b"8")], FAULTY).verdict is Verdict.VIOLATION
