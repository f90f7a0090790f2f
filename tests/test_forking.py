"""A forked process cannot be told from a new one, except by the modules that it has imported."""

import json
import os
import resource
import signal
import subprocess
import sys

import psutil
import pytest

from tests.processes import ROOT, ServerProcess, madkv_command
from tools.harness import forking

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux forks")

PROBE = [sys.executable, "-m", "tests.fork_probe"]


@pytest.fixture(autouse=True)
def _forking_on(monkeypatch):
    monkeypatch.delenv(forking.VARIABLE, raising=False)
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)


def probe(*words, **options):
    done = forking.run([*PROBE, *words], input="typed", capture_output=True, text=True, timeout=60, **options)
    return json.loads(done.stdout), done


@pytest.mark.parametrize("start_new_session", [False, True])
def test_a_fork_gets_what_a_new_process_gets(tmp_path, monkeypatch, start_new_session):
    for _ in range(forking.SERVERS):  # They must not inherit the following changes.
        probe()
    monkeypatch.delenv("PATH")
    umask, limits = os.umask(0o027), resource.getrlimit(resource.RLIMIT_MSGQUEUE)
    resource.setrlimit(resource.RLIMIT_MSGQUEUE, (limits[0] // 2, limits[1]))
    options = {"cwd": tmp_path, "env": os.environ | {"COLOUR": "green"}, "start_new_session": start_new_session}
    try:
        forked, forked_done = probe("a b", "é", **options)
        monkeypatch.setenv(forking.VARIABLE, "no")
        new, new_done = probe("a b", "é", **options)
    finally:
        os.umask(umask)
        resource.setrlimit(resource.RLIMIT_MSGQUEUE, limits)
    assert (forked["is forked"], new["is forked"]) == (True, False)
    assert forked["given"] == new["given"]
    assert (forked_done.returncode, forked_done.stderr) == (new_done.returncode, new_done.stderr) == (3, "at exit\n")


def test_forks_have_their_own_random_state_and_more_than_one_hash_seed():
    forks = [probe()[0] for _ in range(3)]
    assert len({each["random"] for each in forks}) == 3
    assert len({each["hash"] for each in forks}) > 1 or "PYTHONHASHSEED" in os.environ


@pytest.mark.parametrize("variable", ["PYTHONWARNINGS", "LD_PRELOAD", "LC_ALL"])
def test_a_variable_that_is_read_at_start_up_gets_a_new_interpreter(variable):
    assert not probe(env=os.environ | {variable: ""})[0]["is forked"]


def test_a_copy_of_madkv_in_the_working_directory_is_the_one_that_runs(tmp_path):
    (tmp_path / "madkv").mkdir()
    (tmp_path / "madkv/__init__.py").write_text("raise SystemExit(7)")
    assert forking.run(madkv_command("--version"), cwd=tmp_path).returncode == 7


def test_a_forked_daemon_can_be_killed_and_its_cpu_time_is_counted():
    before = forking.cpu_seconds()
    with ServerProcess() as server:
        assert psutil.Process(server.pid).ppid() != os.getpid()
        server.signal(signal.SIGKILL)
        assert server.wait() == -signal.SIGKILL
    assert not psutil.pid_exists(server.pid) and forking.cpu_seconds() > before


def test_a_fork_that_exceeds_its_timeout_is_killed():
    never_written, writer = os.pipe()
    with open(never_written) as stdin, open(writer, "wb", buffering=0) as pipe:
        with pytest.raises(subprocess.TimeoutExpired):
            forking.run(PROBE, cwd=ROOT, stdin=stdin, timeout=0.05)
        stdin.close()
        with pytest.raises(BrokenPipeError):
            pipe.write(b"no process reads this")
