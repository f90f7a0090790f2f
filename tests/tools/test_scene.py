"""Scenes check both calls that must return and calls that must block."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.waiting import wait_until
from tools.common.transcript import Transcript
from tools.course.cases import get
from tools.course.scene import Scene
from tools.harness.fleet import Completion, Fleet

pytestmark = pytest.mark.slow

CLIENT = """
import sys
for line in sys.stdin:
    words = line.split()
    if words[:2] == ["GET", "slow"]:
        with open(sys.argv[1]):  # a fifo: this waits for whoever writes to it
            print("GET slow at-last", flush=True)
    elif words[0] == "STOP":
        print("STOP", flush=True)
        break
    else:
        print(words[0], words[1], {"GET": "null", "PUT": "found"}[words[0]], flush=True)
"""


@pytest.fixture
def fifo(tmp_path: Path) -> Path:
    """The FIFO on which clients block when asked for the key `slow`."""
    os.mkfifo(tmp_path / "fifo")
    return tmp_path / "fifo"


@pytest.fixture
def scene(fifo: Path, capsys: pytest.CaptureFixture[str]) -> Iterator[Scene]:
    """A scene with two clients."""
    with Fleet([sys.executable, "-c", CLIENT, str(fifo)], 2) as fleet, Transcript(None) as out:
        yield Scene(fleet, out)
        fleet.stop(grace_seconds=0)


def test_a_response_to_a_call_that_must_block_fails(
    scene: Scene, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The wait is extended until A has answered, however slow the host is."""
    wait = Fleet.wait

    def wait_for_an_answer(fleet: Fleet, seconds: float) -> list[Completion]:
        monkeypatch.setattr(Fleet, "wait", wait)
        return wait_until(lambda: wait(fleet, seconds))

    monkeypatch.setattr(Fleet, "wait", wait_for_an_answer)
    scene.ask_blocked({"A": get(b"k"), "B": get(b"slow")}, 0.5)
    assert scene.failures == ["A: GET k"]
    assert "A: GET k -> WRONG: answered, but should have blocked" in capsys.readouterr().out


def test_an_incorrect_late_response_is_reported(scene: Scene, fifo: Path) -> None:
    scene.ask_blocked({"A": get(b"slow")}, 0.1)
    fifo.write_text("")
    scene.answer("A", b"something-else")
    assert scene.failures == ["A: GET slow"]
