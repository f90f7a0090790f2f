"""Lists the tests that took the most CPU time, after each run.

A test's cost includes its fixtures, and the processes that exited during it. So a server that the tests of a file
share counts for the last of them.
"""

import resource
from collections import Counter
from collections.abc import Generator
from typing import Any

import pytest

from tools.harness import forking

TESTS_SHOWN = 20
SHOWN_FROM_SECONDS = 0.25
"""A cheaper test needs no attention."""

_costs: Counter[str] = Counter()
_seconds_before = 0.0


def _cpu_seconds() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages) + forking.cpu_seconds()


def pytest_runtest_logstart() -> None:
    global _seconds_before
    _seconds_before = _cpu_seconds()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, Any, Any]:
    report = yield
    if call.when == "teardown":
        report.cpu_seconds = _cpu_seconds() - _seconds_before  # A worker sends its reports to the main process.
    return report


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _costs[report.nodeid] += getattr(report, "cpu_seconds", 0.0)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    costly = [(name, seconds) for name, seconds in _costs.most_common(TESTS_SHOWN) if seconds >= SHOWN_FROM_SECONDS]
    if costly:
        terminalreporter.section(f"costliest tests, of {_costs.total():.0f} s of CPU time")
    for name, seconds in costly:
        terminalreporter.line(f"{seconds:6.2f} s  {name}")
