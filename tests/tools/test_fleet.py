"""The fleet of line clients: reply reassembly, exit detection and process clean-up."""

import os
import select
import selectors
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tools.harness.fleet import Completion, Fleet

pytestmark = pytest.mark.slow

SECONDS_MAX = 20.0
ECHO = """
import os, sys
for line in sys.stdin.buffer:
    for part in line.rstrip(b"\\n").partition(b" ")[2].split(b"|"):
        os.write(1, part.replace(b"~", b"\\n"))
"""
"""Echoes everything after the first word, with `~` for a newline and `|` separating writes."""


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with Fleet([sys.executable, "-S", "-c", ECHO], 2) as two:
        yield two


def completed(fleet: Fleet, count: int = 1) -> list[Completion]:
    completions: list[Completion] = []
    for _ in range(100):
        if len(completions) >= count:
            break
        completions += fleet.wait(SECONDS_MAX)
    return completions


@pytest.mark.parametrize(
    ("line", "reply"),
    [
        (b"GET GET k v~", b"GET k v"),
        (b"GET GET k| v|~", b"GET k v"),
        (b"GET GET k v~more~", b"GET k v\nmore"),
        (b"SCAN SCAN a b BEGIN~SCAN END~", b"SCAN a b BEGIN\nSCAN END"),
        (b"SCAN SCAN a b BEGIN~|  a x~|SCAN END~", b"SCAN a b BEGIN\n  a x\nSCAN END"),
        (b"SCAN SCAN a b BEGIN~  a x~SCAN |END|~", b"SCAN a b BEGIN\n  a x\nSCAN END"),
        (b"SCAN SCAN a b BEGIN~SCAN END~more~", b"SCAN a b BEGIN\nSCAN END\nmore"),
        (b"SCAN ERROR~", b"ERROR"),
    ],
)
def test_split_replies_are_reassembled(fleet: Fleet, line: bytes, reply: bytes) -> None:
    fleet.send(1, line)
    (completion,) = completed(fleet)
    assert (completion.client, completion.reply) == (1, reply)
    assert completion.called_ns < completion.returned_ns


def test_clients_have_independent_calls(fleet: Fleet) -> None:
    fleet.send(0, b"GET zero~")
    fleet.send(1, b"GET one~")
    replies = {completion.client: completion.reply for completion in completed(fleet, 2)}
    assert replies == {0: b"zero", 1: b"one"}


def test_the_fleet_works_without_epoll(monkeypatch: pytest.MonkeyPatch) -> None:
    """macOS, for example, has no epoll."""
    monkeypatch.delattr(select, "epoll", raising=False)
    monkeypatch.setattr(selectors, "DefaultSelector", selectors.PollSelector)
    with Fleet([sys.executable, "-S", "-c", ECHO], 2) as fleet:
        test_clients_have_independent_calls(fleet)


def test_a_call_to_an_exited_client_completes_without_a_reply(fleet: Fleet) -> None:
    fleet.send(0, b"GET |")
    fleet.clients[0].kill()
    (completion,) = completed(fleet)
    assert completion.reply is None
    assert fleet.stop() == [-signal.SIGKILL, 0]


def test_unsolicited_output_is_recorded() -> None:
    with Fleet([sys.executable, "-S", "-c", "import os; os.write(2, b'hello\\n'); os.write(1, b'hm\\n')"], 1) as fleet:
        while not fleet.clients[0].ended:
            assert fleet.wait(SECONDS_MAX) == []
        assert fleet.clients[0].stray == b"hm\n"
        assert fleet.clients[0].stderr_lines == ["hello"]


def test_split_stderr_lines_are_reassembled() -> None:
    script = "import os; os.write(2, b'hel'); os.read(0, 9); os.write(2, b'lo\\nyou\\n')"
    with Fleet([sys.executable, "-S", "-c", script], 1) as fleet:
        (client,) = fleet.clients
        while not client.stderr_lines:
            assert fleet.wait(SECONDS_MAX) == []
        assert client.stderr_lines == ["hel"]
        os.write(client.stdin_fd, b"go on")
        while len(client.stderr_lines) < 2:
            assert fleet.wait(SECONDS_MAX) == []
        assert client.stderr_lines == ["hello", "you"]


def test_an_exception_kills_all_clients() -> None:
    with pytest.raises(RuntimeError), Fleet([sys.executable, "-S", "-c", ECHO], 2) as fleet:
        raise RuntimeError
    for client in fleet.clients:
        with pytest.raises(ProcessLookupError):
            os.killpg(client.process.pid, 0)


def test_the_first_waiting_notice_is_forwarded(capsys: pytest.CaptureFixture[str]) -> None:
    """The notice is forwarded once for all clients, with a hint about which recipe to run. Other stderr lines are
    dropped.
    """
    script = "import os; [os.write(2, line) for line in (b'hello\\n', b'madkv: waiting for h:1: no\\n') * 2]"
    with Fleet([sys.executable, "-S", "-c", script, "p1::client"], 2) as fleet:
        while not all(len(client.stderr_lines) == 4 for client in fleet.clients):
            assert fleet.wait(SECONDS_MAX) == []
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err == "madkv: waiting for h:1: no (`./justw p1::service` starts a service)\n"


# --- interrupts ------------------------------------------------------------------------------------------------------


def terminated(script: str, times: int) -> tuple[int, str, str]:
    """Run a script, sending SIGTERM each time it prints "ready", then close its stdin. Return its status and
    remaining output.
    """
    with subprocess.Popen(
        [sys.executable, "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as tool:
        assert tool.stdout
        for _ in range(times):
            assert tool.stdout.readline() == "ready\n"
            tool.send_signal(signal.SIGTERM)
        out, err = tool.communicate(timeout=SECONDS_MAX)
    return tool.returncode, out, err


def test_a_second_sigterm_does_not_abort_clean_up() -> None:
    script = """
import sys
from tools.common.entry_point import run_tool
from madkv.trial_cluster.interrupts import interrupt_on_terminate

def main():
    interrupt_on_terminate()
    try:
        print("ready", flush=True)
        while True:
            pass
    finally:
        print("ready", flush=True)
        sys.stdin.read()
        print("ended", flush=True)

run_tool("madkv tool", main)
"""
    assert terminated(script, 2) == (130, "ended\n", "madkv tool: interrupted\n")


def test_an_interrupt_is_deferred_in_a_critical_section() -> None:
    script = """
import sys
from tools.common.entry_point import run_tool
from madkv.trial_cluster.interrupts import hold_interrupts, interrupt_on_terminate

def main():
    interrupt_on_terminate()
    with hold_interrupts():
        print("ready", flush=True)
        sys.stdin.read()
        print("whole", flush=True)
    print("and more", flush=True)

run_tool("madkv tool", main)
"""
    assert terminated(script, 1) == (130, "whole\n", "madkv tool: interrupted\n")


# --- STOP ------------------------------------------------------------------------------------------------------------
STOPPING = "import os, sys; sys.stdin.readline(); "
"""The prologue of a client that receives only STOP."""


def dismissed(then: str, answer_seconds: float = SECONDS_MAX) -> dict[int, str]:
    """Return the problems reported for two clients that run `then` after receiving STOP."""
    with Fleet([sys.executable, "-S", "-c", STOPPING + then], 2) as fleet:
        return fleet.dismiss(answer_seconds)


def test_clients_that_echo_stop_and_exit_pass() -> None:
    assert dismissed("os.write(1, b'STOP\\n')") == {}


@pytest.mark.parametrize(
    ("then", "problem"),
    [
        ("os.write(1, b'WHAT\\n')", "answered STOP with WHAT"),
        ("os.write(1, b'STOP\\nmore\\n')", "answered STOP with STOP\\nmore"),
        ("", "answered STOP with nothing"),
        ("sys.exit('ouch')", "answered STOP with nothing; stderr: ouch"),
        ("os.write(1, b'STOP\\n'); sys.exit(4)", "exited with status 4 after STOP"),
        ("os.write(1, b'STOP\\n'); sys.exit('ouch')", "exited with status 1 after STOP; stderr: ouch"),
    ],
)
def test_misbehaviour_after_stop_is_reported(then: str, problem: str) -> None:
    assert dismissed(then) == {0: problem, 1: problem}


def test_a_client_that_ignores_stop_is_killed() -> None:
    assert dismissed("sys.stdin.read()", 0.2) == dict.fromkeys((0, 1), "did not answer STOP: timed out after 0.2 s")


def test_a_client_that_exited_before_stop_is_not_awaited() -> None:
    with Fleet([sys.executable, "-S", "-c", "print('hm')"], 1) as fleet:
        while not fleet.clients[0].ended:
            fleet.wait(SECONDS_MAX)
        assert fleet.dismiss(answer_seconds=86_400) == {0: "did not answer STOP: it had already exited"}


def test_unsolicited_output_is_reported() -> None:
    script = "import os; os.write(1, b'hm\\n'); os.read(0, 9); os.write(1, b'STOP\\n')"
    with Fleet([sys.executable, "-S", "-c", script], 1) as fleet:
        while not fleet.clients[0].stray:
            assert fleet.wait(SECONDS_MAX) == []
        assert fleet.dismiss() == {0: "unsolicited output: hm\\n"}
