"""Attaches the group's transcript to the report of a failed test."""

from collections.abc import Generator

import pytest

from tests.raft import transcript


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if call.when == "setup":
        transcript.begin()
    elif report.failed and (text := str(transcript.latest)):
        report.sections.append(("The last events of the group", text))
    return report
