"""The warning of a process that lacks CPU time."""

from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from madkv.runtime import cpu_watch

STARVED, CALM = [0.05] * 400, [0.001] * 400


@pytest.mark.parametrize(
    ("lateness", "cores", "warnings"),
    [
        pytest.param(STARVED, 0.1, 1, id="starved"),
        pytest.param(STARVED + CALM + STARVED, 0.1, 2, id="starved again"),
        pytest.param([0.03, 0.03, 0.001, 0.001, 0.001] * 10, 0.1, 1, id="frozen for a part of each period"),
        pytest.param(CALM, 0.9, 0, id="busy"),
        pytest.param([*CALM, 60, *CALM], 0.5, 0, id="paused"),
        pytest.param(STARVED, 0.01, 0, id="saving power"),
    ],
)
def test_a_busy_process_with_late_timers_warns_once(lateness, cores, warnings, monkeypatch):
    clock = Clock()
    monkeypatch.setattr(cpu_watch, "time", SimpleNamespace(process_time=lambda: cores * clock.seconds()))
    cpu_watch.CpuWatch(clock).startService()
    with capturedLogs() as events:
        for seconds in lateness:
            (timer,) = clock.getDelayedCalls()
            clock.advance(timer.getTime() + seconds - clock.seconds())
    assert len(events) == warnings
