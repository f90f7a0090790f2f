"""The circuit breaker's decisions, on a simulated clock."""

import pytest

from madkv.contrib.breaker import CircuitBreaker, first_probe_seconds, is_outage


def probes_during_an_outage(calls_per_second: float) -> list[tuple[float, float]]:
    """Return the start and the duration of each probe in a minute, if the store is silent."""
    breaker, probes, now = CircuitBreaker(), [], 0.0
    breaker.open(0, now)
    while (now := now + 1 / calls_per_second) < 60:
        if seconds := breaker.admit(0, now):
            probes.append((now, seconds))
            breaker.open(0, now := now + seconds)
    return probes


@pytest.mark.parametrize("calls_per_second", [10, 50, 1000])
def test_a_busy_site_probes_briefly_and_a_few_times_a_second(calls_per_second: int) -> None:
    probes = probes_during_an_outage(calls_per_second)
    assert 120 < len(probes) <= 200
    assert max(seconds for _, seconds in probes) < 0.05


def test_infrequent_calls_all_probe_with_a_longer_timeout() -> None:
    assert [seconds for _, seconds in probes_during_an_outage(0.1)] == [0.5] * 5


def test_only_the_open_circuit_fails_calls_and_only_until_it_closes() -> None:
    breaker = CircuitBreaker()
    breaker.open(1, 100.0)
    assert (breaker.admit(0, 100.1), breaker.admit(1, 100.1)) == (None, 0)
    breaker.close(1)
    assert breaker.admit(1, 100.1) is None


def test_calls_fail_during_a_probe_and_take_over_if_it_never_reports() -> None:
    breaker = CircuitBreaker()
    breaker.open(0, 0.0)
    assert [bool(breaker.admit(0, now)) for now in (0.4, 0.41, 0.5)] == [True, False, True]


def test_an_open_circuit_admits_all_calls_after_a_second_without_failures() -> None:
    breaker = CircuitBreaker()
    breaker.open(0, 0.0)
    assert all(breaker.admit(0, 1.0) for _ in range(3))


@pytest.mark.parametrize(
    ("waited_seconds", "is_answered", "responding_share", "expected"),
    [
        pytest.param(10, True, 1, False, id="one slow call"),
        pytest.param(10, True, 2 / 3, False, id="one dead machine"),
        pytest.param(0.5, False, 2 / 3, False, id="an election"),
        pytest.param(10, False, 1, True, id="no leader for long"),
        pytest.param(0.5, False, 1 / 2, True, id="no quorum"),
        pytest.param(0.5, False, 0, True, id="nothing responds"),
    ],
)
def test_only_a_lost_quorum_or_a_long_time_without_a_leader_is_an_outage(
    waited_seconds, is_answered, responding_share, expected
) -> None:
    assert is_outage(waited_seconds, is_answered, responding_share) is expected


def test_the_probe_after_a_timeout_adds_at_most_half_a_second() -> None:
    assert [first_probe_seconds(waited) for waited in (0.05, 4, 600)] == [0.25, 0.4, 0.5]
