"""The programs in examples/ behave as documented, in both their current and their released versions."""

import signal
import sqlite3
from pathlib import Path
from urllib.request import urlopen

import psutil
import pytest

from madkv.client.blocking import BlockingClient
from madkv.system.ports import free_ports
from tests.examples.running import every_version_of, example
from tests.processes import StoreProcess
from tests.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.gate
@every_version_of("counter")
def test_no_visit_is_lost(code: str, machine: StoreProcess) -> None:
    with example(code, machine) as one, example(code, machine) as other:
        assert (one.wait(), other.wait()) == (0, 0), one.output + other.output
        assert max(int(one.output), int(other.output)) == 200


@every_version_of("fencing")
def test_a_worker_that_was_stopped_does_not_overwrite_a_newer_report(
    code: str, machine: StoreProcess, tmp_path: Path
) -> None:
    path = str(tmp_path / "report.db")
    with example(code, machine, path, "Ada", "pause") as first:

        def has_stopped() -> bool:
            assert first.is_running, first.output
            return psutil.Process(first.pid).status() == psutil.STATUS_STOPPED

        wait_until(has_stopped, poll_seconds=0.01)
        with example(code, machine, path, "Bob") as second:
            second.wait()
            assert second.output == "saved"
        first.signal(signal.SIGCONT)
        first.wait()
        # The client may also log that the lock was lost.
        assert "refused: another worker has had the lock since" in first.output.splitlines()
    (report,) = sqlite3.connect(path).execute("SELECT text FROM report")
    assert report == ("written by Bob",)


@every_version_of("web_service")
def test_a_web_service_counts_elects_a_leader_and_follows_its_configuration(code: str, machine: StoreProcess) -> None:
    ports = [str(port) for port in free_ports(2)]

    def visit(port: str) -> str:
        with urlopen(f"http://127.0.0.1:{port}/", timeout=30) as answer:
            return str(answer.read().decode())

    with example(code, machine, ports[0]) as first:
        first.wait_for("leads")
        with example(code, machine, ports[1]) as second, BlockingClient(machine.address) as store:

            def visit_second():
                assert second.is_running, second.output
                return visit(ports[1])

            seen = wait_until(visit_second, ignoring=(OSError,))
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
