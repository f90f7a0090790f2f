"""How `madkv lock` terminates the processes of its command."""

import subprocess
import sys

import pytest

from tests.needs import need_linux
from tests.processes import ROOT

pytestmark = pytest.mark.slow

END_SLOWLY = """
import os, subprocess, sys, time
from madkv.client.io.system import monotonic_seconds
from madkv.shell.descendants import terminate_tree

def kill_slowly(pid, number, kill=os.kill):
    kill(pid, number)
    time.sleep(0.002)  # as on a busy machine, where other processes run between two signals

os.kill = kill_slowly
for _ in range(20):
    with subprocess.Popen(["setsid", "sh", "-c", sys.argv[1]], stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\\n"
        assert terminate_tree(process.pid, monotonic_seconds() + float(sys.argv[2])) == []
        sys.stdout.buffer.write(process.stdout.read())
"""
"""Terminates scripts from a separate process, because `terminate_tree` kills all of its caller's children."""


@pytest.mark.gate
@pytest.mark.parametrize(("trap", "seconds"), [("", "60"), ("trap '' TERM;", "0")], ids=["SIGTERM", "SIGKILL"])
def test_a_terminated_script_does_not_start_its_next_command(trap: str, seconds: str) -> None:
    """Otherwise the script would start its next command while another client holds the lock."""
    need_linux("the setsid command")
    script = f"exec 2>&1; {trap} echo ready; sleep 99; echo 'the next command'; sleep 99"
    ended = [sys.executable, "-c", END_SLOWLY, script, seconds]
    done = subprocess.run(ended, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
