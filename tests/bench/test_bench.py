"""The benchmark driver as a process: its output, response validation and clean-up."""

import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import attrs
import psutil
import pytest

from tests.bench import standin
from tests.bench.benches import EXAMPLE, STANDIN
from tools.bench.histogram import Latencies
from tools.bench.official import OfficialWorkload
from tools.bench.results import HEADING, Latency, Phase, format_results, parse_results

pytestmark = pytest.mark.slow

BENCH = [sys.executable, "-m", "tools.bench.run"]


@pytest.fixture
def address() -> Iterator[str]:
    """A stand-in service with an empty store."""
    store = type("Fresh", (standin.Store,), {"data": {}})
    with standin.Server(("127.0.0.1", 0), store) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield f"127.0.0.1:{server.server_address[1]}"
        server.shutdown()
        thread.join()


def bench(address: str, *words: str, **environment: str) -> "subprocess.CompletedProcess[str]":
    command = [*BENCH, *words, "--just", STANDIN, "--address", address]
    return subprocess.run(
        command, env={**os.environ, **environment}, capture_output=True, text=True, check=False, timeout=60
    )


# --- result format ----------------------------------------------------------------------------------------------------


def test_result_format_matches_what_report_scripts_parse() -> None:
    read, update = Latency(5012, 812.34, 201, 9876, 3210), Latency(4988, 901.22, 301, 12345, 4567)
    phases = {
        "Load": Phase(2345, 1234.56, {"INSERT": attrs.evolve(read, count=2895)}),
        "Run": Phase(1234, 10012.0, {"READ": read, "UPDATE": update}),
    }
    assert format_results(phases) == EXAMPLE
    assert parse_results(f"# a remark\n{EXAMPLE}\n") == phases


def test_phase_statistics_cover_all_calls() -> None:
    kinds = {"READ": Latencies(), "UPDATE": Latencies(), "SCAN": Latencies()}
    for microseconds in (100, 200, 600):
        kinds["READ"].record(microseconds * 1000)
    kinds["UPDATE"].record(1_100_000)
    phase = Phase.of(500_000_000, kinds)
    assert (phase.milliseconds, phase.throughput, phase.calls) == (500, 8.0, 4)
    assert list(phase.latencies) == ["READ", "UPDATE"]
    assert phase.latencies["READ"] == Latency(3, 300.0, 100, 600, 600)
    assert phase.mean_us == 500.0


# --- benchmark runs ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("workload", "kinds"),
    [("a", {"READ", "UPDATE"}), ("d", {"INSERT", "READ"}), ("e", {"INSERT", "SCAN"}), ("f", {"READ", "UPDATE"})],
)
def test_a_run_counts_every_call(address: str, tmp_path: Path, workload: str, kinds: set[str]) -> None:
    log = tmp_path / "deep" / "bench.log"
    done = bench(address, "3", workload, "ops=100", "records=200", "--log", str(log))
    assert (done.returncode, log.read_text()) == (0, done.stdout)
    phases = parse_results(done.stdout)
    assert phases is not None, done.stderr
    assert {kind: each.count for kind, each in phases["Load"].latencies.items()} == {"INSERT": 200}
    latencies = phases["Run"].latencies
    assert set(latencies) == kinds
    calls = phases["Run"].calls
    assert calls == (300 if workload != "f" else 300 + latencies["UPDATE"].count)
    assert phases["Run"].milliseconds == pytest.approx(1000 * calls / phases["Run"].throughput, rel=0.01, abs=1)
    for each in latencies.values():
        assert 0 < each.min_us <= each.mean_us <= each.max_us
        assert each.min_us <= each.p99_us <= each.max_us
    assert re.search(r"^# driver: [\d.]+ us of CPU a call", done.stdout, re.MULTILINE)


def test_a_run_warns_of_an_earlier_runs_records_and_keeps_them(address: str) -> None:
    first, second, third = [bench(address, "2", "e", "ops=50", f"records={count}") for count in (600, 150, 500)]
    for done in (first, second, third):
        assert (done.returncode, HEADING in done.stdout) == (0, True), done.stderr
    assert "WARNING" not in first.stdout
    assert re.search(r"earlier run .* scans returned [34]\.\d times as many .* To start afresh", second.stdout)
    assert re.search(r": 5\d\d of the inserts overwrote one", third.stdout)


@pytest.mark.parametrize(
    ("standin_is", "workload", "message"),
    [
        ("null:20", "a", "gave a wrong answer: the key was stored before, but the response is null"),
        ("echo:5", "a", "gave a wrong answer: it does not echo the call"),
        ("skip", "e", "records known to be stored are missing"),
        ("die:30", "a", "client 0 exited with status 3 during a call; last on stderr:\n"),
        ("die", "a", "standin: that is all"),
        ("hang:30", "a", "no client has responded for 0 s"),
        ("status", "a", "client 0 exited with status 4 after STOP"),
    ],
)
def test_a_faulty_client_fails_the_run(
    address: str, tmp_path: Path, standin_is: str, workload: str, message: str
) -> None:
    log = tmp_path / "bench.log"
    log.write_text("an older result")
    words = ["1", workload, "ops=50", "records=20", "--log", str(log)]
    if standin_is.startswith("hang"):
        words.append("stall=0.3")
    done = bench(address, *words, STANDIN=standin_is)
    assert (done.returncode, done.stdout) == (1, "")
    assert message in done.stderr
    assert not log.exists()


@pytest.mark.parametrize("with_signal", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_run_leaves_neither_clients_nor_a_log(
    address: str, tmp_path: Path, with_signal: signal.Signals
) -> None:
    log = tmp_path / "bench.log"
    command = [*BENCH, "3", "c", "ops=100000000", "records=10", "--just", STANDIN, "--address", address]
    # A background test run may ignore SIGINT or SIGHUP, and child processes would inherit that.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    hang_up_before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    try:
        process = subprocess.Popen(
            [*command, "--log", str(log)], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
    finally:
        signal.signal(signal.SIGINT, before)
        signal.signal(signal.SIGHUP, hang_up_before)
    assert process.stderr
    assert process.stderr.readline().startswith("starting 3 clients")
    clients = children_of(process, 3)
    process.send_signal(with_signal)
    out, err = process.communicate(timeout=20)
    assert (process.returncode, out, log.exists()) == (130, "", False)
    assert err.endswith("interrupted\n")
    assert psutil.wait_procs(clients, timeout=60)[1] == []


def children_of(process: "subprocess.Popen[str]", count: int) -> list[psutil.Process]:
    """Wait until all clients of a run have started, and return them."""
    watched = psutil.Process(process.pid)
    while len(clients := watched.children()) < count:
        assert process.poll() is None
    return clients


# --- the official program ------------------------------------------------------------------------------------------

OFFICIAL = r"""#!/bin/sh
# Prints what YCSB 0.17's basic binding prints.
echo "Command line: $*"
case $1 in
load)
    echo 'INSERT usertable user1 [ field0=a b"c field1=d ]'
    echo 'INSERT usertable user3 [ field0=x ]'
    echo 'INSERT usertable user2 [ field0=y ]' ;;
run)
    echo 'READ usertable user1 [ <all fields>]'
    echo 'UPDATE usertable user2 [ field1=new  value ]'
    echo 'SCAN usertable user1 2 [ <all fields>]'
    echo 'INSERT usertable user4 [ field0=z ]'
    [ -n "$STANDIN_BREAKS" ] && { echo 'out of memory' >&2; exit 9; } ;;
esac
echo '[OVERALL], RunTime(ms), 5'
"""


@pytest.fixture
def official(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory laid out like the official release, with a program that prints a few operations."""
    program = tmp_path / "ycsb" / "bin" / "ycsb.sh"
    program.parent.mkdir(parents=True)
    program.write_text(OFFICIAL)
    program.chmod(0o755)
    java = tmp_path / "path" / "java"
    java.parent.mkdir()
    java.write_text("#!/bin/sh\n")
    java.chmod(0o755)
    monkeypatch.setenv("PATH", f"{java.parent}{os.pathsep}{os.environ['PATH']}")
    return program.parent.parent


def test_official_ycsb_output_is_translated_into_calls(official: Path) -> None:
    source = OfficialWorkload(official, "", {}, 2)
    loaded = list(source.load())
    for call in loaded:
        source.acknowledged(call)
    assert [call.line for call in loaded] == [
        b'PUT usertable_user1 [field0=ab"cfield1=d]',
        b"PUT usertable_user3 [field0=x]",
        b"PUT usertable_user2 [field0=y]",
    ]
    streams = [source.calls(0), source.calls(1)]
    assert streams[0] is streams[1]
    ran = list(streams[0])
    assert [(call.kind, call.line, call.stored) for call in ran] == [
        ("READ", b"GET usertable_user1", True),
        ("UPDATE", b"SWAP usertable_user2 [field1=newvalue]", True),
        ("SCAN", b"SCAN usertable_user1 usertable_user2", True),
        ("INSERT", b"PUT usertable_user4 [field0=z]", False),
    ]


def test_a_run_can_use_official_ycsb_as_its_source(address: str, official: Path) -> None:
    words = ["2", "e", "ycsb=yes", "--ycsb-home", str(official), "records=3", "ops=2"]
    done = bench(address, *words)
    phases = parse_results(done.stdout)
    assert phases is not None, done.stderr
    assert {kind: each.count for kind, each in phases["Run"].latencies.items()} == {
        "INSERT": 1,
        "READ": 1,
        "UPDATE": 1,
        "SCAN": 1,
    }
    broken = bench(address, *words, STANDIN_BREAKS="yes")
    assert broken.returncode == 1
    assert "exited with status 9; stderr:\nout of memory" in broken.stderr
