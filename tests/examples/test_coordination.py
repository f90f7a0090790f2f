"""The coordination examples behave as documented when their processes are killed."""

import re
import signal
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from madkv.client.blocking import BlockingClient
from tests.examples.running import every_version_of, example, source_of
from tests.processes import Process, StoreProcess
from tests.waiting import wait_until
from tools.harness.cluster import Cluster

pytestmark = pytest.mark.slow

ROUNDS, ROUND_SECONDS = 12, 5
"""Each round ends by killing a partition leader and two example processes."""


@pytest.fixture
def store(machine: StoreProcess) -> Iterator[BlockingClient]:
    with BlockingClient(machine.address) as client:
        yield client


def unfinished(store: BlockingClient) -> int:
    return store.transact(lambda txn: len(txn.keys(prefix="jobs/body/")) - len(txn.keys(prefix="jobs/failed/")))


@every_version_of("job_queue")
def test_no_job_is_lost_if_workers_are_killed(
    code: str, machine: StoreProcess, store: BlockingClient, tmp_path: Path
) -> None:
    done, late, began = tmp_path / "done", tmp_path / "late", time.time()
    done.touch()

    def add(*words: str) -> None:
        with example(code, machine, "add", *words) as adding:
            assert adding.wait() == 0, adding.output

    is_by_hand = "store.queue" not in code  # as in the releases before 0.5.0

    def left() -> int:
        return store.count(prefix=b"jobs/waiting/") if is_by_hand else unfinished(store)

    add(f"date +%s > {late}", "7")
    for number in range(8):
        add(f"sleep 0.2; echo {number} >> {done}")
    add("false")
    with ExitStack() as stack:
        workers = [stack.enter_context(example(code, machine, "work")) for _ in range(3)]
        wait_until(lambda: len(done.read_text().split()) >= 2)
        workers.pop().signal(signal.SIGKILL)
        wait_until(lambda: not left())
    lines = done.read_text().split()
    assert set(map(str, range(8))) == set(lines)
    assert len(lines) <= 9, "only the job of the killed worker can have been done twice"
    assert int(late.read_text()) + 1 > began + 7
    failed = store.scan(prefix=b"jobs/failed/") if is_by_hand else store.queue("jobs").failed()
    assert [each[1] for each in failed] == [b"false"]


@every_version_of("scheduler")
def test_a_schedule_continues_if_its_leader_is_killed(code: str, machine: StoreProcess, store: BlockingClient) -> None:
    def runs(job: str, *processes: Process) -> list[int]:
        """Return the due times of the runs that the schedulers have reported as finished."""
        return [int(due) for each in processes for due in re.findall(rf"^{job} (\d+)$", each.output, re.M)]

    with example(code, machine) as first, example(code, machine) as second:
        wait_until(lambda: bool(runs("report", first, second)))
        leader, other = (first, second) if runs("report", first) else (second, first)
        other.signal(signal.SIGSTOP)  # until two runs have been missed; the lock alone may expire after one
        leader.signal(signal.SIGKILL)
        leader.wait()
        wait_until(lambda: time.time() >= runs("report", leader)[-1] + 3)
        other.signal(signal.SIGCONT)
        wait_until(lambda: len(runs("report", other)) >= 3)
    counts, reports = runs("count", leader, other), runs("report", leader, other)
    assert len(set(counts)) == len(counts) >= counts[-1] - counts[0], "only a run that was started can be missing"
    assert len(set(reports)) == len(reports) < reports[-1] - reports[0], "runs without a leader are skipped"


@pytest.mark.gate
@every_version_of("rate_limiter")
def test_the_rate_limiter_allows_ten_per_period(code: str, machine: StoreProcess, store: BlockingClient) -> None:
    """The test may straddle two rate limit periods."""
    with example(code, machine, "ada") as done:
        assert done.wait() == 0, done.output
        allowed = done.output.split().count("allowed")
    counters = dict(store.pairs(prefix=b"requests/ada/"))
    assert sum(map(int, counters.values())) == 20
    assert allowed == sum(min(10, int(count)) for count in counters.values())


def test_the_examples_keep_their_guarantees_while_their_processes_and_the_leader_are_killed(tmp_path: Path) -> None:
    """No job is lost, no scheduled run starts twice, and no user exceeds the rate limit."""
    job_queue: dict[str, Any] = {}
    exec(source_of("job_queue").partition("\nwith BlockingClient")[0], job_queue)
    done = tmp_path / "done"
    killed, limited, ended = Counter[str](), list[Process](), list[Process]()
    with Cluster.local(tmp_path, 1, 3) as cluster, BlockingClient(cluster.address) as store, ExitStack() as stack:

        def start(name: str, *words: str) -> Process:
            return stack.enter_context(example(source_of(name), cluster, *words))

        def replace(name: str, running: list[Process], *words: str) -> None:
            """Kill and replace the oldest process."""
            ended.append(running.pop(0))
            ended[-1].signal(signal.SIGKILL)
            killed[name] += 1
            running.append(start(name, *words))

        workers = [start("job_queue", "work") for _ in range(3)]
        schedulers = [start("scheduler") for _ in range(2)]
        jobs = 0
        for number in range(ROUNDS):
            ends = time.monotonic() + ROUND_SECONDS
            limited += [start("rate_limiter", f"user{number}") for _ in range(2)]
            while time.monotonic() < ends:
                job_queue["add"](store, f"echo {jobs} >> {done}")
                jobs += 1
                time.sleep(0.1)  # ten jobs per second, which the workers can sustain
            replace("job_queue", workers, "work")
            replace("scheduler", schedulers)
            if (leader := cluster.leader("s0")) is not None:
                cluster.kill(leader)
                cluster.start(leader)
                killed["leader"] += 1
        wait_until(lambda: not unfinished(store))
        failed = len(list(store.pairs(prefix=b"jobs/failed/")))
        for process in (*workers, *schedulers):
            process.end()
        assert [process.wait() for process in limited] == [0] * len(limited)
        requests = dict(store.pairs(prefix=b"requests/"))
    times_done = Counter(map(int, done.read_text().split()))
    output = "\n".join([process.output for process in (*schedulers, *ended)])
    runs = {name: Counter(map(int, re.findall(rf"^{name} (\d+)$", output, re.M))) for name in ("count", "report")}
    missed = max(runs["count"]) - min(runs["count"]) + 1 - len(runs["count"])
    allowed = sum(process.output.split().count("allowed") for process in limited)
    print(
        f"{jobs} jobs, {failed} set aside, {times_done.total() - len(times_done)} done again; "
        f"{len(runs['count'])} runs, {missed} of dead leaders; {allowed} requests allowed; killed: {dict(killed)}"
    )
    assert killed["leader"] >= ROUNDS / 2
    assert len(times_done) + failed >= jobs, "a job is lost"
    assert times_done.total() - len(times_done) <= killed["job_queue"] + killed["leader"]
    assert all(times == 1 for each in runs.values() for times in each.values()), "a run started twice"
    assert missed <= killed["scheduler"]
    assert sum(map(int, requests.values())) == 20 * len(limited), "each request is counted once"
    assert allowed == sum(min(10, int(count)) for count in requests.values())
