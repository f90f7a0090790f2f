"""Tools that start their own clusters: correct clients pass, faulty ones fail, and nothing leaks."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.isolation import environment, nothing_is_left
from tests.processes import ROOT
from tests.wrong_clients import just_script

pytestmark = pytest.mark.slow

SECONDS_MAX = 150


def run(tool: str, directory: Path, lie: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a tool with clients that have the given defect, and assert that it cleans up."""
    command = [sys.executable, "-m", tool, *words, "--just", just_script(directory, lie)]
    done = subprocess.run(
        command, cwd=ROOT, env=environment(directory), capture_output=True, text=True, timeout=SECONDS_MAX
    )
    assert nothing_is_left(directory)
    return done


def test_correct_clients_pass(tmp_path: Path) -> None:
    log = tmp_path / "logs" / "test.log"
    done = run("tools.course.testcase", tmp_path, "nothing", "1", "--module", "p2", "--log", str(log))
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert done.stdout.splitlines()[-1] == "Testcase 1: PASSED"
    assert "* killed (SIGKILL): s" in done.stdout and "* restarted: s" in done.stdout
    assert "WRONG" not in done.stdout
    assert log.read_text() == done.stdout


def test_an_unknown_testcase_prints_a_one_line_error(tmp_path: Path) -> None:
    done = run("tools.course.testcase", tmp_path, "nothing", "2", "--module", "p2")
    assert (done.returncode, done.stderr) == (2, "testcase: error: p2 has testcases 1 to 1 (see --help)\n")


def test_a_stale_read_is_detected_during_port_fuzzing(tmp_path: Path) -> None:
    log = tmp_path / "logs" / "garbage.log"
    words = "rf=0", "seconds=3", "time-bounds=report", "--log", str(log)
    done = run("tools.fuzzing.processes", tmp_path, "stale", *words)
    assert done.returncode == 1, done.stdout
    assert done.stdout.splitlines()[-1] == "Garbage result: FAILED"
    assert "connections with garbage; the nodes closed" in done.stdout
    assert "no order explains the answers" in done.stdout
    assert " unexpectedly" not in done.stdout and " logged:\n" not in done.stdout
    assert log.read_text() == done.stdout


def test_an_interrupted_run_stops_its_processes(tmp_path: Path) -> None:
    """The signal arrives during a fault, while all machines are down and the clients are waiting for them."""
    command = [sys.executable, "-m", "tools.faults.killall", "rf=1", "--just", just_script(tmp_path, "nothing")]
    tool = subprocess.Popen(command, cwd=ROOT, env=environment(tmp_path), stdout=subprocess.PIPE, text=True)
    assert tool.stdout
    for line in tool.stdout:
        if "killed, all machines" in line:
            tool.send_signal(signal.SIGTERM)
            break
    rest, _ = tool.communicate(timeout=SECONDS_MAX)
    assert rest.endswith("Interrupted: the clients and the cluster are stopped, nothing was checked.\n")
    assert tool.returncode == 130
    assert nothing_is_left(tmp_path)


def test_the_demo_loses_nothing_with_tls(tmp_path: Path) -> None:
    done = run("tools.faults.demo", tmp_path, "nothing", "tls=yes", "time-bounds=report")
    assert done.returncode == 0, done.stdout
    assert re.search(r"killing the first machine .*\n.* the clients continue; the longest wait was ", done.stdout)
    assert done.stdout.endswith("\nDemo result: PASSED\n")
    assert [line.split()[0] for line in done.stdout.splitlines() if line[0] != " "] == ["Temporary", "Checked", "Demo"]
