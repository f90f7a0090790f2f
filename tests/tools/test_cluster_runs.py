"""Tools with clusters of their own: right clients pass, wrong ones do not, and nothing is left."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.processes import ROOT
from tests.wrong_clients import just_script

pytestmark = pytest.mark.full

SECONDS_MAX = 150


def environment(directory: Path) -> dict[str, str]:
    """With scratch files in this directory."""
    checkout = {name: os.environ[name] for name in ("PYTHONPATH",) if name in os.environ}
    return {"PATH": os.defpath, "TMPDIR": str(directory), **checkout}


def nothing_is_left(directory: Path) -> bool:
    """Neither processes that were started with this directory for scratch files, nor files in it."""
    processes = [process.info["cmdline"] or [] for process in psutil.process_iter(["cmdline"])]
    files = [path.name for path in directory.iterdir() if path.name.startswith("madkv-")]
    return not files and not any(str(directory) in " ".join(words) for words in processes)


def run(tool: str, directory: Path, lie: str, *words: str) -> subprocess.CompletedProcess[str]:
    """Run a tool with clients that lie; nothing that it started may be left."""
    command = [sys.executable, "-m", tool, *words, "--just", just_script(directory, lie)]
    done = subprocess.run(
        command, cwd=ROOT, env=environment(directory), capture_output=True, text=True, timeout=SECONDS_MAX
    )
    assert nothing_is_left(directory)
    return done


@pytest.mark.parametrize(("module", "number"), [("p2", 1), ("p3", 4)])
def test_right_clients_pass(tmp_path: Path, module: str, number: int) -> None:
    log = tmp_path / "logs" / "test.log"
    done = run("madkv.testing.testcase", tmp_path, "nothing", str(number), "--module", module, "--log", str(log))
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert done.stdout.splitlines()[-1] == f"Testcase {number}: PASSED"
    assert "* killed (SIGKILL): s" in done.stdout and "* started again: s" in done.stdout
    assert "WRONG" not in done.stdout
    assert log.read_text() == done.stdout


def test_a_testcase_that_is_not_there_is_one_line(tmp_path: Path) -> None:
    done = run("madkv.testing.testcase", tmp_path, "nothing", "2", "--module", "p2")
    assert (done.returncode, done.stderr) == (2, "testcase: error: p2 has testcases 1 to 1 (see --help)\n")


def test_a_wrong_answer_among_garbage_is_found(tmp_path: Path) -> None:
    log = tmp_path / "logs" / "storm.log"
    done = run("tools.fuzzing.processes", tmp_path, "stale", "rf=0", "seconds=3", "--log", str(log))
    assert done.returncode == 1, done.stdout
    assert done.stdout.splitlines()[-1] == "Garbage result: FAILED"
    assert "connections with garbage; the nodes closed" in done.stdout
    assert "no order explains the answers" in done.stdout
    assert "ended by itself" not in done.stdout and " said:\n" not in done.stdout
    assert log.read_text() == done.stdout


def test_an_interrupted_run_ends_what_it_started(tmp_path: Path) -> None:
    """In the middle of a fault: all nodes are down, and the clients wait for them."""
    command = [sys.executable, "-m", "madkv.testing.killall", "rf=0", "--just", just_script(tmp_path, "nothing")]
    tool = subprocess.Popen(command, cwd=ROOT, env=environment(tmp_path), stdout=subprocess.PIPE, text=True)
    assert tool.stdout
    for line in tool.stdout:
        if "killed, everything" in line:
            tool.send_signal(signal.SIGTERM)
            break
    rest, _ = tool.communicate(timeout=SECONDS_MAX)
    assert rest.endswith("Interrupted: the clients and the cluster are stopped, nothing was judged.\n")
    assert tool.returncode == 130
    assert nothing_is_left(tmp_path)


@pytest.mark.parametrize("tls", ["no", "yes"])
def test_the_demo_loses_nothing(tmp_path: Path, tls: str) -> None:
    done = run("tools.faults.demo", tmp_path, "nothing", f"tls={tls}")
    assert done.returncode == 0, done.stdout
    assert re.search(r"the first one is killed .*\n.* the clients go on; the longest wait was ", done.stdout)
    assert done.stdout.endswith("\nDemo result: PASSED\n")


def test_a_store_that_grows_and_loses_machines(tmp_path: Path) -> None:
    done = run("tools.faults.growing", tmp_path, "nothing", "seconds=0")
    assert done.returncode == 0, done.stdout
    assert "killed, with the leader: m." in done.stdout and done.stdout.endswith("\nGrowing result: PASSED\n")
