"""Host faults under a real cluster: full, read-only and failing disks, paused leaders, and clock jumps.

The tool runs once on machines, and once on separate nodes for the managers' disks. Each test checks one case's output.
"""

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from madkv.limits import KEY_BYTES_MAX
from tests.isolation import environment, nothing_is_left
from tests.needs import need, need_linux, unmet
from tests.processes import ROOT, ServerProcess
from tests.wrong_clients import just_script
from tools.common import preload
from tools.common.preload import NoCompiler
from tools.faults import disk
from tools.faults.case import main
from tools.faults.disk import SmallDisk
from tools.faults.frozen import FrozenReads
from tools.faults.machine import MachineCase

SECONDS_MAX = 1200
"""Ten times the duration on two idle cores."""

pytestmark = [pytest.mark.slow, pytest.mark.timeout(SECONDS_MAX)]


def run_tool(directory: Path, *options: str) -> Iterator[subprocess.CompletedProcess[str]]:
    words = [*options, "clients=3", "seconds=3", "time-bounds=report", "--just", just_script(directory, "pauses")]
    yield subprocess.run(
        [sys.executable, "-m", "tools.faults.machine", *words],
        cwd=ROOT,
        env=environment(directory),
        capture_output=True,
        text=True,
        timeout=SECONDS_MAX,
    )
    assert nothing_is_left(directory)


@pytest.fixture(scope="module")
def done(tmp_path_factory: pytest.TempPathFactory) -> Iterator[subprocess.CompletedProcess[str]]:
    yield from run_tool(tmp_path_factory.mktemp("machine"))


@pytest.fixture(scope="module")
def done_on_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[subprocess.CompletedProcess[str]]:
    yield from run_tool(tmp_path_factory.mktemp("nodes"), "layout=nodes", "cases=full,readonly,sync")


def case(done: subprocess.CompletedProcess[str], name: str) -> str:
    """Return the output of one case, or skip the test if the host lacks its prerequisites or was too busy."""
    if skipped := re.search(rf"^Skipped: {name}: (.*)$", done.stdout, re.M):
        unmet(skipped[1])
    if inconclusive := re.search(rf"^Inconclusive: {name}: (.*)$", done.stdout, re.M):
        pytest.skip(inconclusive[1])  # `unmet` would fail on CI.
    found = re.search(rf"\] case {name}: .*?(?=\] case |\d calls in )", done.stdout, re.S)
    assert found, done.stdout + done.stderr
    return found[0]


@pytest.mark.parametrize("run", ["done", "done_on_nodes"])
def test_all_responses_are_correct_and_every_node_recovers(request: pytest.FixtureRequest, run: str) -> None:
    done = request.getfixturevalue(run)
    assert "for every key there is an order that explains all answers" in done.stdout, done.stdout + done.stderr
    assert done.returncode == 0, done.stdout
    assert done.stdout.splitlines()[-1] == "Machine faults result: PASSED"


@pytest.mark.parametrize(
    ("run", "one", "program"), [("done", "machine", "madkv start"), ("done_on_nodes", "manager", "madkv-manager")]
)
@pytest.mark.parametrize(
    ("name", "what", "line", "line_at_start"),
    [
        (
            "readonly",
            "disk read-only",
            "a commit failed: .*(Read-only file system|Input/output error)",
            r"(MACHINE\.new|cannot be created): Read-only file system",
        ),
        (
            "sync",
            "syncs fail",
            "a commit failed: .*Input/output error",
            r"(kv\d|a commit failed): .*Input/output error",
        ),
    ],
)
def test_a_node_exits_on_a_bad_disk_and_recovers_afterwards(
    request: pytest.FixtureRequest,
    name: str,
    what: str,
    line: str,
    line_at_start: str,
    run: str,
    one: str,
    program: str,
) -> None:
    """Covers a follower and a leader, each also restarted on the bad disk, and a replica that the quorum needs."""
    said = case(request.getfixturevalue(run), name)
    ended = re.findall(rf"\] (m\.\d) exited with status 1 after [\d.]+ s: {program}: (.*)", said)
    assert len(ended) == 5
    for _, how in (ended[0], ended[2], ended[4]):
        assert re.search(line, how), how
    for _, how in (ended[1], ended[3]):
        assert re.search(line_at_start, how), how
    follower, leader, needed = (
        re.search(rf"\] {what}, {one} \({role}\): (m\.\d)", said)
        for role in ("follower", "leader", "required for quorum")
    )
    assert follower and leader and needed
    assert [node for node, _ in ended[:4]] == [follower[1]] * 2 + [leader[1]] * 2
    assert f"only {ended[4][0]} has the latest writes" in said
    assert len(re.findall(r"\] recovered after [\d.]+ s: m\.", said)) == 3


@pytest.mark.parametrize(("run", "one"), [("done", "machine"), ("done_on_nodes", "manager")])
def test_nodes_outlive_a_full_disk(request: pytest.FixtureRequest, run: str, one: str) -> None:
    said = case(request.getfixturevalue(run), "full")
    hit = re.findall(rf"\] disk full, {one} \((?:follower|leader)\): (m\.\d)", said)
    assert len(hit) == 2 and re.findall(r"\] (m\.\d) has restarted on a full disk", said) == hit


@pytest.mark.parametrize(("machines", "value_bytes"), [(1, 100_000), (3, 1500)])
def test_a_store_recovers_from_full_disks(machines: int, value_bytes: int) -> None:
    if why_not := disk.why_impossible():
        unmet(why_not)
    command = [sys.executable, "-m", "tools.faults.full_disk", f"--machines={machines}", f"--value-bytes={value_bytes}"]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.stdout.endswith("Full disks result: PASSED\n"), ran.stdout + ran.stderr


@pytest.mark.parametrize("name", ["readonly", "sync"])
def test_managers_tolerate_one_bad_disk(done_on_nodes: subprocess.CompletedProcess[str], name: str) -> None:
    """A server can register a new disk with all three managers up, or with any one of them down."""
    said = case(done_on_nodes, name).partition(", manager (follower): ")[2]
    told = re.findall(r"\] (?:m\.\d (exited)|(recovered) after|s1\.\d has (registered) on a new disk)", said)
    one = ["exited", "registered", "exited", "recovered"]
    assert ["".join(words) for words in told] == [*one, *one, "registered", "exited", "registered", "recovered"]


def test_paused_leaders_are_replaced_and_the_cluster_recovers(done: subprocess.CompletedProcess[str]) -> None:
    """Requests sent during the pause are either refused or checked as part of the history."""
    said = case(done, "frozen")
    found = re.findall(r"\] 40 reads were sent .* (\d+) succeeded; rejected: (.*)", said)
    assert len(found) == said.count("new leader: ") == said.count("] recovered after ") == 2, said
    for succeeded, rejected in found:
        assert int(succeeded) + sum(map(int, re.findall(r"(\d+) \w+", rejected))) == 40


def test_clock_jumps_cause_no_election_and_do_not_prevent_failover(done: subprocess.CompletedProcess[str]) -> None:
    said = case(done, "clock")
    assert said.count("terms: none changed") >= 2
    assert re.search(
        r"killed after the clock jumps: (m\.\d)\n.*\] m\.\d is the leader\n.*\] recovered after .* \1\n", said
    )
    assert re.search(r"the clocks of the leaders m\.\d(, m\.\d){0,2}: an hour back", said)


def test_reads_sent_to_a_paused_server_are_recorded_only_if_it_resumes() -> None:
    """Each read is served or rejected if the server resumes, and otherwise gets no response."""
    with ServerProcess() as server:
        keys = [b"frozen", b"x" * (KEY_BYTES_MAX + 1)]
        with FrozenReads(server.address, keys, 7) as reads, FrozenReads(server.address, keys, 70) as others:
            server.signal(signal.SIGSTOP)
            for _ in range(3):
                reads.send()
            others.send()
            server.signal(signal.SIGCONT)
            answers = reads.answers()
            assert len(others.answers()) == 1
            others.send()
            server.signal(signal.SIGKILL)
            assert others.answers() == []
    assert [(each.client, each.key, each.result) for each in answers] == [(7, b"frozen", None), (9, b"frozen", None)]
    assert all(each.returned_ns is not None and each.called_ns < each.returned_ns for each in answers)
    assert reads.sent == 3 and dict(reads.refused) == {"InvalidArgument": 1}


def test_a_host_without_any_prerequisite_does_not_pass(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], signals_as_before: None
) -> None:
    monkeypatch.setattr(disk, "why_impossible", lambda: "no disks")
    monkeypatch.setattr(preload, "compiler", lambda: None)
    assert main(MachineCase, ["cases=sync,full,readonly"]) == 1
    assert capsys.readouterr().out.splitlines() == [
        "Failed: no case can run on this host: no disks; no disks; "
        "no C compiler (cc, gcc or clang) found: faults.c cannot be built",
        "Machine faults result: FAILED",
    ]


def test_unavailable_disks_are_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk.shutil, "which", lambda tool, path: None if tool.endswith("fsck") else tool)
    assert disk.why_impossible() == "e2fsck is not installed"
    monkeypatch.setattr(disk.shutil, "which", lambda tool, path: tool)
    monkeypatch.setattr(disk.os, "geteuid", lambda: 1000)
    assert disk.why_impossible() == "loop mounts require root"


def test_disks_are_mounted_only_in_a_private_namespace(tmp_path: Path) -> None:
    with pytest.raises(AssertionError):
        SmallDisk(tmp_path / "image", tmp_path / "disk")
    assert list(tmp_path.iterdir()) == []


def test_a_library_build_failure_is_a_one_line_error(tmp_path: Path) -> None:
    need_linux("LD_PRELOAD")
    need("compiler")
    source = tmp_path / "wrong.c"
    source.write_text("int wrong(void) { return }\n")
    with pytest.raises(NoCompiler, match=r"cannot build wrong\.c: "):
        preload.build(source, tmp_path)
