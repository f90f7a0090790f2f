"""The queue in front of a log."""

import errno
import threading
from select import PIPE_BUF

import pytest

from madkv.system import log_queue
from madkv.system.log_queue import LogQueue

SECONDS_MAX = 60.0
DROPPED = "lines dropped because this log could not be written"


@pytest.fixture(autouse=True)
def no_other_queues(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_queue, "_queues", [])


def test_a_blocked_log_keeps_the_newest_lines_and_says_how_many_it_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_queue, "LINES_MAX", 3)
    blocked, flows, written = threading.Event(), threading.Event(), []

    def write(text: str) -> None:
        blocked.set()
        flows.wait(SECONDS_MAX)
        written.append(text)

    queue = LogQueue(write, str)
    queue.start()
    queue.write("first\n")
    assert blocked.wait(SECONDS_MAX)
    assert not queue.drain(0), "the line that is being written counts"
    for number in range(10):
        queue.write(f"{number}\n")
    assert log_queue.dropped_lines() == 7
    flows.set()
    assert queue.drain(SECONDS_MAX)
    queue.write("last\n")
    assert queue.drain(SECONDS_MAX)
    assert "".join(written).splitlines() == ["first", f"{DROPPED}: 7", "7", "8", "9", "last"]


def test_the_log_goes_on_after_a_failed_write_and_counts_its_lines() -> None:
    errors, written = [OSError(errno.ENOSPC, "full")], []

    def write(text: str) -> None:
        if errors:
            raise errors.pop()
        written.append(text)

    queue = LogQueue(write, str)
    queue.start()
    for line in "lost\n", "kept\n":
        queue.write(line)
        assert queue.drain(SECONDS_MAX)
    assert written == [f"{DROPPED}: 1\n", "kept\n"]


def test_each_write_has_whole_lines_and_is_atomic_on_a_pipe() -> None:
    written: list[str] = []
    queue = LogQueue(written.append, str)
    lines = [f"{number:099}\n" for number in range(100)]
    queue.writelines(lines)
    assert written == [], "twistd may still fork"
    queue.start()
    assert queue.drain(SECONDS_MAX)
    assert "".join(written) == "".join(lines) and len(written) < len(lines)
    assert all(len(each) <= PIPE_BUF and each.endswith("\n") for each in written)
