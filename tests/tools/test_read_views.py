"""The read view checker accepts point-in-time states and rejects all others."""

import pytest

from tools.linearizability.history import Operation
from tools.linearizability.read_views import moments

pytestmark = pytest.mark.slow

OF = dict[bytes, bytes]


def put(key: bytes, value: bytes, called: int, returned: int | None, found: bool = True) -> Operation:
    return Operation(1, "PUT", key, value, called, returned, found)


HISTORY = [
    put(b"a", b"1", 10, 20, found=False),
    put(b"b", b"1", 30, 40, found=False),
    put(b"a", b"2", 50, 60),
    put(b"b", b"2", 70, 80),
]


def allowed(cut: OF, began: int = 0, ended: int = 100, history: list[Operation] = HISTORY) -> list[tuple[float, float]]:
    return moments(history, cut, (b"a", b"b"), began, ended)


def test_point_in_time_states_are_accepted() -> None:
    """A write takes effect at some moment between its call and its return."""
    assert allowed({}) == [(0, 20)]
    assert allowed({b"a": b"1"}) == [(10, 40)]
    assert allowed({b"a": b"1", b"b": b"1"}) == [(30, 60)]
    assert allowed({b"a": b"2", b"b": b"1"}) == [(50, 80)]
    assert allowed({b"a": b"2", b"b": b"2"}) == [(70, 100)]


def test_torn_states_are_rejected() -> None:
    """Each key held its value at some point, but never both at once."""
    for cut in ({b"b": b"1"}, {b"a": b"2"}, {b"a": b"1", b"b": b"2"}, {b"b": b"2"}):
        assert allowed(cut) == [], cut
    assert allowed({b"a": b"3"}) == [], "nobody wrote it"


def test_states_outside_the_interval_are_rejected() -> None:
    assert allowed({b"a": b"1"}, 45, 100) == [], "too old"
    assert allowed({b"a": b"2", b"b": b"2"}, 0, 65) == [], "from the future"
    assert allowed({b"a": b"1", b"b": b"1"}, 45, 55) == [(45, 55)]


def test_a_write_of_unknown_outcome_may_or_may_not_be_visible() -> None:
    history = [*HISTORY[:1], put(b"a", b"2", 50, None)]
    assert allowed({b"a": b"1"}, history=history) == [(10, 100)]
    assert allowed({b"a": b"2"}, history=history) == [(50, 100)]


def test_a_state_that_occurred_twice_is_allowed_in_both_intervals() -> None:
    history = [
        Operation(1, "SWAP", b"a", b"1", 10, 20, None),
        Operation(1, "DELETE", b"a", None, 30, 40, True),
    ]
    assert allowed({}, history=history) == [(0, 20), (30, 100)]
