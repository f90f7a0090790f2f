"""The pytest fixtures that MadKV provides to applications."""

import os
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from madkv.client.certificates import DIRECTORY_VARIABLE, VARIABLES
from tests.processes import ROOT, pytest_command
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio
import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor

import pytest

from madkv import AsyncClient, BlockingClient

POOL = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))  # its process outlives the fixtures


@pytest.mark.parametrize("number", range(20))
def test_it_is_empty(madkv_store, number):
    assert madkv_store.scan(b"", b"z") == []
    madkv_store.put(b"key", b"value")
    madkv_store.lock(b"lock").acquire()


def test_another_client(madkv_store, madkv_address):
    async def get():
        async with AsyncClient(madkv_address) as store:
            return await store.get(b"key")

    madkv_store.put(b"key", b"value")
    assert asyncio.run(get()) == b"value"


def test_a_client_without_an_address(madkv_store):
    with BlockingClient() as store:
        store.put("key", "value")
    assert madkv_store.get("key") == b"value"


def test_a_forked_pool(madkv_store):
    assert madkv_store.add(b"jobs", POOL.submit(abs, -2).result()) == 2


def test_other_tests_keep_the_environment():
    assert os.environ["MADKV_CERTIFICATES"] == "missing"


@pytest.fixture(scope="session")
def shared(madkv_session_address):
    with BlockingClient(madkv_session_address) as store:
        yield store


def test_the_session_fixture_starts_late(madkv_store, request):
    request.getfixturevalue("shared")


@pytest.mark.parametrize("number", [1, 2])
def test_the_session_address_keeps_the_pairs(shared, number):
    assert "MADKV_ADDRESS" in os.environ and "MADKV_CERTIFICATES" not in os.environ
    assert shared.add(b"visits") == number
"""
AUTOUSE = """
import os

import pytest

seen = []


def record():
    seen.append(os.environ["MADKV_ADDRESS"])


@pytest.fixture(scope="class", autouse=True)
def around_the_class():
    record()
    yield
    record()


@pytest.fixture(autouse=True)
def around_the_test():
    record()
    yield
    record()


class TestWithTheStore:
    def test_it(self, madkv_address):
        assert seen == [madkv_address] * 2


def test_without_the_store():
    assert seen == [seen[0]] * 4 + ["real:3777"] * 2


class TestThatEndsWithoutTheStore:
    def test_it(self, madkv_address):
        seen.clear()

    @pytest.mark.skip
    def test_skipped(self, madkv_address):
        pass


def test_a_fixture_is_torn_down_with_the_server_that_it_was_set_up_with():
    assert seen == [seen[0]] * 2 + ["real:3777"] * 2
"""
KILLED = """
import os, signal

def test_killed(madkv_address):
    if os.fork():
        print("address", madkv_address, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    signal.pause()
"""


def test_the_fixtures_work_with_exported_certificates_a_forked_pool_and_warnings_as_errors(tmp_path: Path) -> None:
    environment = os.environ | dict.fromkeys((DIRECTORY_VARIABLE, *VARIABLES), "missing")
    command = pytest_command(tmp_path, PROGRAM)
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0 and "27 passed" in done.stdout, done.stdout + done.stderr
    shown = subprocess.run([*command, "--fixtures"], cwd=ROOT, capture_output=True, text=True, timeout=120, check=False)
    assert "A client of an empty MadKV store." in shown.stdout


@pytest.mark.gate
def test_the_other_fixtures_of_a_test_do_not_see_the_real_store(tmp_path: Path) -> None:
    """They run before `madkv_store` and finish after it, and often call `cache.clear()`."""
    command, environment = pytest_command(tmp_path, AUTOUSE), os.environ | {"MADKV_ADDRESS": "real:3777"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0 and "4 passed" in done.stdout, done.stdout + done.stderr


def test_the_server_ignores_the_modules_of_the_project(tmp_path: Path) -> None:
    (project := tmp_path / "project").mkdir()
    (project / "queue.py").write_text("raise SystemExit('shadowed')")
    python, *words = pytest_command(tmp_path, "def test_it(madkv_store): madkv_store.get(b'key')")
    done = subprocess.run([python, "-P", *words], cwd=project, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_server_exits_with_a_killed_test_run_whose_forked_child_survives(tmp_path: Path) -> None:
    command = pytest_command(tmp_path, KILLED, "-s")
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True) as run:
        try:
            port = int(next(line for line in run.stdout if "address 127" in line).rpartition(":")[2])

            def is_closed() -> bool:
                with socket.socket() as probe:
                    return probe.connect_ex(("127.0.0.1", port)) != 0

            wait_until(is_closed, lambda: "the server is still listening")
        finally:
            os.killpg(run.pid, signal.SIGKILL)


def test_ctrl_c_in_a_test_restores_the_environment(tmp_path: Path) -> None:
    python, _, _, *words = pytest_command(tmp_path, "def test_it(madkv_store): raise KeyboardInterrupt")
    command = [python, "-c", "import os, pytest; pytest.main(); print(os.environ['MADKV_ADDRESS'])", *words]
    environment = os.environ | {"MADKV_ADDRESS": "real:3777"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False)
    assert "KeyboardInterrupt" in done.stdout
    assert (done.stdout.splitlines()[-1], done.stderr) == ("real:3777", "")
