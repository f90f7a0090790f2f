"""The programs in examples/ behave as documented, in both their current and their released versions."""

import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path
from urllib.request import urlopen

import psutil
import pytest

from madkv.client.blocking import BlockingClient
from madkv.ports import free_ports
from tests.processes import ROOT, Process, StoreProcess
from tests.released.directories import SECOND
from tools.harness.cluster import Cluster

CHANGED = subprocess.run(["git", "diff", "--quiet", SECOND, "--", "examples"], cwd=ROOT, check=False).returncode == 1


@pytest.fixture(params=[None, SECOND] if CHANGED else [None], autouse=True)
def version(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, durable_store: StoreProcess) -> None:
    """The version of the examples to run: the current one, and the released one if it differs."""
    monkeypatch.setitem(globals(), "released", request.param)
    with BlockingClient(durable_store.address) as store:
        store.delete_range(prefix=b"")


released: str | None = None


def example(name: str, store: StoreProcess | Cluster, *words: str) -> Process:
    """Start an example with this store instead of the default one."""
    path = f"examples/{name}.py"
    command = ["git", "show", f"{released}:{path}"] if released else ["cat", path]
    code = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert "127.0.0.1:3777" in code
    return Process([sys.executable, "-c", code.replace("127.0.0.1:3777", store.address), *words])


def test_no_visit_is_lost(durable_store: StoreProcess) -> None:
    with example("counter", durable_store) as one, example("counter", durable_store) as other:
        assert (one.wait(), other.wait()) == (0, 0), one.output + other.output
        assert max(int(one.output), int(other.output)) == 200


def test_a_worker_that_was_stopped_does_not_overwrite_a_newer_report(
    durable_store: StoreProcess, tmp_path: Path
) -> None:
    path = str(tmp_path / "report.db")
    with example("fencing", durable_store, path, "Ada", "pause") as first:
        while psutil.Process(first.pid).status() != psutil.STATUS_STOPPED:
            assert first.is_running, first.output
            time.sleep(0.01)
        with example("fencing", durable_store, path, "Bob") as second:
            second.wait()
            assert second.output == "saved"
        first.signal(signal.SIGCONT)
        first.wait()
        # The client may also log that the lock was lost.
        assert "refused: another worker has had the lock since" in first.output.splitlines()
    (report,) = sqlite3.connect(path).execute("SELECT text FROM report")
    assert report == ("written by Bob",)


def test_a_web_service_counts_elects_a_leader_and_follows_its_configuration(durable_store: StoreProcess) -> None:
    ports = [str(port) for port in free_ports(2)]

    def visit(port: str) -> str:
        with urlopen(f"http://127.0.0.1:{port}/", timeout=30) as answer:
            return str(answer.read().decode())

    with example("web_service", durable_store, ports[0]) as first:
        first.wait_for("leads")
        with example("web_service", durable_store, ports[1]) as second, BlockingClient(durable_store.address) as store:
            while True:
                try:
                    seen = visit(ports[1])
                    break
                except OSError:
                    assert second.is_running, second.output
                    time.sleep(0.01)
            assert seen == f"Hello, visitor 1. The leader is {ports[0]}.\n"
            store.put(b"web/conf/greeting", b"Welcome")
            while not (seen := visit(ports[0])).startswith("Welcome, visitor "):
                assert seen.startswith("Hello")
            first.signal(signal.SIGINT)
            second.wait_for("leads")
            assert visit(ports[1]).endswith(f"The leader is {ports[1]}.\n")
            second.signal(signal.SIGINT)
            second.wait()
        first.wait()
