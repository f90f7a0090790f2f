"""The fuzzer against real clients and a real server: correct behaviour passes, and every injected fault is caught."""

import json
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from madkv.client.blocking import BlockingClient
from madkv.limits import PARTITIONS_MAX
from madkv.manager.initial_ranges import initial_ranges
from madkv.model.partitions import PartitionMap
from tests.processes import ROOT, Process, ServerProcess
from tests.wrong_clients import just_script
from tools.course.calls import Plan
from tools.harness import forking
from tools.linearizability.history import read_history
from tools.linearizability.lines import Call, MalformedReply, line, parse

pytestmark = pytest.mark.slow

PASSED = "Fuzz testing result: PASSED"
FAILED = "Fuzz testing result: FAILED"
SECONDS_MAX = 60


def command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "tools.course.fuzz", *arguments]


@pytest.fixture(scope="module")
def server() -> Iterator[ServerProcess]:
    """A dedicated server: on a shared one, a Scan between our keys would return megabytes stored by other tests."""
    with ServerProcess() as process:
        yield process


def fuzz(*arguments: str) -> subprocess.CompletedProcess[str]:
    return forking.run(command(*arguments), cwd=ROOT, capture_output=True, text=True, timeout=SECONDS_MAX)


def with_lie(server: ServerProcess, directory: Path, lie: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    return fuzz("3", "yes", "--address", server.address, "--just", just_script(directory, lie), "seed=1", *arguments)


@pytest.mark.parametrize(("clients", "conflict", "keys"), [("1", "no", 12), ("3", "no", 36), ("3", "yes", 48)])
def test_a_correct_service_passes(
    server: ServerProcess, tmp_path: Path, clients: str, conflict: str, keys: int
) -> None:
    log = tmp_path / "logs" / "fuzz.log"
    just = just_script(tmp_path, "nothing")
    done = fuzz(clients, conflict, "--address", server.address, "--just", just, "--log", str(log), "ops=200")
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert done.stdout.splitlines()[-1] == PASSED
    assert log.read_text() == done.stdout
    about, history = read_history(log.with_suffix(".history.jsonl"))
    assert len(history) == int(clients) * 201 + keys  # one readiness probe per client, one final read per key
    read_back = history[-keys:]
    assert {each.kind for each in read_back} == {"GET"} and len({each.key for each in read_back}) == keys
    assert about["conflict"] == conflict
    by_client = {key: {each.client for each in history if each.key == key} for key in {each.key for each in history}}
    assert any(len(clients) > 1 for clients in by_client.values()) == (conflict == "yes")


@pytest.mark.parametrize(
    ("lie", "words"),
    [
        ("stale", "the key holds"),
        ("lost", "the key"),
        ("own", "the key"),
        ("forgets", "the key holds"),
        ("found", "found)"),
        ("skips", "= null)"),
        ("repeats", "repeated"),
    ],
)
def test_a_faulty_client_fails(server: ServerProcess, tmp_path: Path, lie: str, words: str) -> None:
    done = with_lie(server, tmp_path, lie, "ops=150")
    assert done.returncode == 1, done.stderr
    assert done.stdout.splitlines()[-1] == FAILED
    assert words in done.stdout
    assert "Failed:" not in done.stdout  # the checker caught it


@pytest.mark.parametrize(
    ("lie", "words"),
    [
        ("dies", "exited with status 1 before it answered"),
        ("dies", "stderr: the session of this client is too old"),
        ("mumbles", "returned ERROR"),
        ("confuses", " other "),
        ("chatters", "anything else?"),
        ("babbles", "returned the invalid line Traceback (most recent call last):"),
        ("fails", "exited with status 4 after STOP"),
        ("hangs", "gave no answer to"),
    ],
)
def test_a_client_that_does_not_answer_fails(server: ServerProcess, tmp_path: Path, lie: str, words: str) -> None:
    # The call timeout includes client start-up, so it must be generous on a busy host.
    done = with_lie(server, tmp_path, lie, "ops=60", f"call-seconds={2 if lie == 'hangs' else 30}")
    assert done.returncode == 1, done.stderr
    assert done.stdout.splitlines()[-1] == FAILED
    assert words in done.stdout


def test_a_check_that_times_out_does_not_pass(server: ServerProcess, tmp_path: Path) -> None:
    done = with_lie(server, tmp_path, "nothing", "ops=50", "check-seconds=0")
    assert done.returncode == 1
    assert "Not decided" in done.stdout
    assert done.stdout.splitlines()[-1] == FAILED


def test_a_history_can_be_checked_again(server: ServerProcess, tmp_path: Path) -> None:
    path = tmp_path / "history.jsonl"
    first = with_lie(server, tmp_path, "nothing", "ops=100", f"history={path}")
    assert first.stdout.splitlines()[-1] == PASSED
    again = fuzz("--check-only", f"history={path}")
    assert (again.returncode, again.stdout.splitlines()[-1]) == (0, PASSED)
    records = [json.loads(text) for text in path.read_text().splitlines()]
    wrong = next(record for record in records if record.get("kind") == "PUT")
    wrong["result"] = not wrong["result"]
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    changed = fuzz("--check-only", f"history={path}")
    assert (changed.returncode, changed.stdout.splitlines()[-1]) == (1, FAILED)
    assert f"HTML report: {path.with_suffix('.html')}" in changed.stdout
    assert "A history that is not linearizable" in path.with_suffix(".html").read_text()
    path.write_text("{}")
    strange = fuzz("--check-only", f"history={path}")
    assert (strange.returncode, strange.stdout.splitlines()[-1]) == (1, FAILED)
    assert strange.stdout.startswith(f"Failed: {path}: not a history")
    missing = fuzz("--check-only", f"history={tmp_path / 'none'}")
    assert (missing.returncode, missing.stdout.splitlines()[-1]) == (1, FAILED)


@pytest.fixture
def announcements(tmp_path: Path) -> Iterator[int]:
    """The pipe on which clients signal their first reply."""
    os.mkfifo(tmp_path / "announcements")
    pipe = os.open(tmp_path / "announcements", os.O_RDWR)
    yield pipe
    os.close(pipe)


def wait_for_bytes(pipe: int, count: int) -> None:
    received = b""
    while len(received) < count:
        ready, _, _ = select.select([pipe], [], [], SECONDS_MAX)
        assert ready, f"{len(received)} of {count} clients have answered"
        received += os.read(pipe, count)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_stops_the_clients(server: ServerProcess, tmp_path: Path, number: int, announcements: int) -> None:
    just = just_script(tmp_path, "announces")
    environment = {**os.environ, "MADKV_ANNOUNCE": str(tmp_path / "announcements")}
    arguments = ("3", "yes", "--address", server.address, "--just", just, "ops=1000000")
    bystander = subprocess.Popen([sys.executable, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE)
    try:
        with Process(command(*arguments), environment) as process:
            wait_for_bytes(announcements, 3)
            clients = psutil.Process(process.pid).children(recursive=True)
            assert len(clients) == 6, "three wrappers and their three real clients"
            process.signal(number)
            assert process.wait() == 130
            assert process.lines["stdout"][-1].startswith("Interrupted: ")
            _, alive = psutil.wait_procs(clients, timeout=SECONDS_MAX)
            assert not alive
            assert "Traceback" not in process.output
        assert bystander.poll() is None
    finally:
        bystander.communicate()
    assert server.is_running


def test_a_store_with_existing_or_foreign_keys_passes(server: ServerProcess, tmp_path: Path) -> None:
    seen = []
    for _ in range(2):
        done = with_lie(server, tmp_path, "nothing", "ops=100", "keys=8")
        assert done.returncode == 0, done.stdout
        seen.append(next(text for text in done.stdout.splitlines() if text.startswith("Keys: ")))
    assert seen[0] != seen[1]


# --- The plan --------------------------------------------------------------------------------------------------------
def test_a_seed_reproduces_the_calls() -> None:
    def calls(seed: int, run: str) -> list[list[Call]]:
        plan = Plan(3, True, 300, seed, run, None)
        return [list(plan.calls(client)) for client in range(3)]

    one = calls(1, "0" * 12)
    assert calls(1, "0" * 12) == one
    assert calls(2, "0" * 12) != one
    other_run = calls(1, "9" * 12)
    assert other_run != one
    assert [[call.kind for call in each] for each in other_run] == [[call.kind for call in each] for each in one]


def test_values_are_unique() -> None:
    plan = Plan(5, True, 2000, 3, "0" * 12, None)
    values = [call.value for client in range(5) for call in plan.calls(client) if call.kind in ("PUT", "SWAP")]
    assert len(values) == len(set(values))
    assert max(len(value or b"") for value in values) > 65_535


@pytest.mark.parametrize("partitions", [2, 5, 20, PARTITIONS_MAX])
@pytest.mark.parametrize("keys", [None, 4])
def test_each_partition_is_called(partitions: int, keys: int | None) -> None:
    starts, owners = zip(*initial_ranges(partitions), strict=True)
    partition_map = PartitionMap(1, "", list(starts), list(owners), [[("h", 1)]] * partitions)
    for seed in range(20):
        plan = Plan(5, True, 1, seed, "123456789012", keys, partition_map)
        assert {partition_map.partition_of(key) for key in plan.keys} == set(range(partitions))


def test_clients_use_disjoint_keys_without_conflict() -> None:
    plan = Plan(4, False, 500, 6, "123456789012", None)
    prefixes = [{call.key[:17] for call in plan.calls(client)} for client in range(4)]
    for number, one in enumerate(prefixes):
        assert not any(one & other for other in prefixes[number + 1 :])


# --- Replies ---------------------------------------------------------------------------------------------------------
def test_valid_replies_are_parsed() -> None:
    for call, reply, result in (
        (Call("PUT", b"k", b"v"), b"PUT k found", True),
        (Call("PUT", b"k", b"v"), b"PUT k not_found", False),
        (Call("DELETE", b"k"), b"DELETE k found", True),
        (Call("SWAP", b"k", b"v"), b"SWAP k old", b"old"),
        (Call("GET", b"k"), b"GET k null", None),
        (Call("SCAN", b"a", b"b"), b"SCAN a b BEGIN\nSCAN END", ()),
        (Call("SCAN", b"a", b"b"), b"SCAN a b BEGIN\n  a x\n  b y\nSCAN END", ((b"a", b"x"), (b"b", b"y"))),
    ):
        assert parse(call, reply) == result
    assert line(Call("SCAN", b"a", b"b")) == b"SCAN a b"


@pytest.mark.parametrize(
    ("call", "reply"),
    [
        (Call("PUT", b"k", b"v"), b"PUT k null"),
        (Call("PUT", b"k", b"v"), b"PUT j found"),
        (Call("PUT", b"k", b"v"), b"SWAP k found"),
        (Call("PUT", b"k", b"v"), b"put k found"),
        (Call("GET", b"k"), b"GET k"),
        (Call("GET", b"k"), b"GET k "),
        (Call("GET", b"k"), b"GET k  v"),
        (Call("GET", b"k"), b"GET k v w"),
        (Call("GET", b"k"), b"GET k v\nGET k v"),
        (Call("GET", b"k"), b"GET k v\r"),
        (Call("DELETE", b"k"), b""),
        (Call("SCAN", b"a", b"b"), b"SCAN a b BEGIN"),
        (Call("SCAN", b"a", b"b"), b"SCAN a c BEGIN\nSCAN END"),
        (Call("SCAN", b"a", b"b"), b"SCAN a b BEGIN\n a x\nSCAN END"),
        (Call("SCAN", b"a", b"b"), b"SCAN a b BEGIN\n  a  x\nSCAN END"),
        (Call("SCAN", b"a", b"b"), b"SCAN a b BEGIN\n  a\nSCAN END"),
        (Call("SCAN", b"a", b"b"), b"SCAN a b BEGIN\n\nSCAN END"),
    ],
)
def test_malformed_replies_are_rejected(call: Call, reply: bytes) -> None:
    with pytest.raises(MalformedReply):
        parse(call, reply)


def test_a_store_with_foreign_binary_data_passes(tmp_path: Path) -> None:
    """The line interface prints foreign values verbatim, so a Scan may contain lines that do not parse as pairs."""
    with ServerProcess() as server:
        with BlockingClient(server.address) as store:
            for first in "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz":
                store.put(first.encode(), b"two\nlines, and words")
                store.put(b"%b with spaces" % first.encode(), b"")
        done = fuzz("3", "yes", "--address", server.address, "--just", just_script(tmp_path, "nothing"), "ops=100")
        assert done.returncode == 0, done.stdout


def test_a_broken_scan_line_is_malformed_only_if_it_has_the_fuzzers_mark() -> None:
    """A line that contains our mark must be a valid pair."""
    scan = Call("SCAN", b"a", b"z")
    assert parse(scan, b"SCAN a z BEGIN\n  b two words\nline\n  c7 v\nSCAN END", b"7") == ((b"c7", b"v"),)
    with pytest.raises(MalformedReply):
        parse(scan, b"SCAN a z BEGIN\n  c7 v w\nSCAN END", b"7")


@pytest.mark.parametrize("row", [b"Traceback (most recent call last):", b"key value", b"  a b c d e", b""])
def test_every_line_must_be_a_pair_in_a_private_range(row: bytes) -> None:
    """If both bounds share a prefix that includes the mark, every key in the range contains the mark."""
    with pytest.raises(MalformedReply):
        parse(Call("SCAN", b"c70", b"c79"), b"SCAN c70 c79 BEGIN\n%b\nSCAN END" % row, b"7")
    for scan in (Call("SCAN", b"c7", b"d7"), Call("SCAN", b"c", b"c7"), Call("SCAN", b"c7", b"c")):
        head = b"SCAN %b %b BEGIN\n" % (scan.key, scan.value or b"")
        assert parse(scan, head + row + b"\nSCAN END", b"7") == ()
