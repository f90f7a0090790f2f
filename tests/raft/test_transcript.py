"""A failed test reports its group's recent events."""

from types import SimpleNamespace

import pytest

from tests.raft.conftest import pytest_runtest_makereport
from tests.raft.group import Group


def test_a_failure_is_reported_with_the_last_events_of_the_group():
    group = Group(3)
    group.elect(1)
    group.restart(2)
    report = SimpleNamespace(failed=True, sections=[])
    hook = pytest_runtest_makereport(pytest.CallInfo.from_call(lambda: None, "call"))
    next(hook)
    with pytest.raises(StopIteration):
        hook.send(report)
    ((_, text),) = report.sections
    assert "to r2: RequestVote for term 1" in text
    assert text.splitlines()[-1].split() == "r2 at tick 0 follower, term 1, committed 0 starts again".split()
