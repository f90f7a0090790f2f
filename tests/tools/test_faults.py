"""Cases of faults: their options, what they measure, their clients, and the thread. No cluster is started."""

import importlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from madkv.errors import InvalidArgument
from madkv.limits import FILES_RESERVED
from madkv.local.cluster import ClusterError
from madkv.node_id import parse_node
from madkv.partitions import PartitionMap
from madkv.topology import NodeId, Topology
from tests.bench.standin import Store
from tools.common.transcript import Transcript
from tools.course.calls import Plan
from tools.course.fuzz import FuzzFailed, Run, judge
from tools.faults import flood, leaderkills
from tools.faults.case import Case, parse_options
from tools.faults.crashfuzz import CrashFuzz, victims
from tools.faults.figures import Calls, Fault, table
from tools.faults.machine_cases import Undecided, judge_effect
from tools.faults.mischief import Mischief
from tools.fuzzing.processes import Storm
from tools.harness.cluster import Cluster
from tools.harness.fleet import Completion
from tools.linearizability.history import Operation

TWO = PartitionMap(1, "", [b"", b"k"], [0, 1], [[("h", 1)], [("h", 2)]])


def case(name: str) -> type[Case]:
    """The case in a module."""
    module = importlib.import_module(f"tools.faults.{name}")
    (found,) = (
        each for each in vars(module).values() if isinstance(each, type) and each.__module__ == module.__name__
        and issubclass(each, Case)
    )  # fmt: skip
    return found


# --- Options ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "words", "why"),
    [
        ("chaos", "seconds=nan", "seconds must be more than 0, not nan"),
        ("chaos", "rounds=3", "unrecognized arguments: rounds=3"),
        ("chaos", "rf=-3", "rf must be at least 0, not -3"),
        ("killall", "rounds=0", "rounds: must be at least 1, not 0"),
        ("killall", "clients=101", "clients must be 1 to 100, not 101"),
        ("killall", "partitions=0", "partitions: 0 is not from 1 to 50"),
        ("rolling", "managers=1", "managers must be at least 3, not 1"),
        ("catchup", "writes=10", "the log keeps so much: make 100,000 writes, or 64 MiB of them"),
        ("flood", "tls=yes", "this case has no TLS: tls=no runs it without, whatever the environment says"),
        ("leaderkills", "rf=4", "rf: a group has 1, 3, 5, 7 or 9 replicas, not 4"),
        ("machine", "cases=full,none", "cases: 'full,none': cases are full, readonly, sync, frozen, clock"),
        ("crashfuzz", "p2 51", "partitions: 51 is not from 1 to 50"),
        ("crashfuzz", "p3 3 2", "2 servers cannot be killed here, but 1 to 1"),
        ("crashfuzz", "p2 2 s7", "no s7"),
    ],
)
def test_a_wrong_option_is_one_line(name: str, words: str, why: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        parse_options(case(name), words.split())
    assert ended.value.code == 2
    said = capsys.readouterr()
    assert said.out == "" and why in said.err and said.err.count("\n") == 1


def test_the_size_of_a_cluster_comes_from_the_options_or_the_case() -> None:
    def size(case: type[Case], *words: str) -> tuple[int, ...]:
        options = parse_options(case, words)
        return options.partitions, options.rf, options.managers, options.nclis

    assert size(case("killall")) == (2, 3, 3, 6)
    assert size(case("killall"), "rf=0", "clients=2") == (2, 0, 3, 2)
    assert size(case("flood"), "rf=5") == (1, 5, 5, 10)
    assert size(CrashFuzz, "p2", "3") == (3, 0, 3, 5)
    assert size(CrashFuzz, "p3", "5") == (2, 5, 3, 5)
    assert parse_options(Storm, ["rf=0"]).module == "p2"


def test_which_servers_are_killed() -> None:
    two = Topology.project_2("h:1", "h:2,h:3")
    three = Topology.local(range(100, 100 + Topology.ports_needed(2, 5, 1)), 2, 5)
    assert victims("2", two) == 2
    assert victims("s1,s0", two) == [NodeId(1, None), NodeId(0, None)]
    for text, shape in (("3", two), ("0", two), ("3", three), ("s9", two)):
        with pytest.raises(InvalidArgument):
            victims(text, shape)


def test_as_many_idle_connections_as_the_machine_allows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flood.resource, "getrlimit", lambda which: (100, FILES_RESERVED + 600))
    assert (flood.idle_possible(10_000), flood.idle_possible(20)) == (500, 20)


# --- Figures ----------------------------------------------------------------------------------------------------------


def write(key: bytes, returned_seconds: float | None, kind: str = "PUT") -> Operation:
    returned_ns = None if returned_seconds is None else int(returned_seconds * 1e9)
    return Operation(0, kind, key, b"v", 0, returned_ns, False)  # type: ignore[arg-type]


def fault(began: float, healed: float, recovered: float, *nodes: str) -> Fault:
    times = (int(seconds * 1e9) for seconds in (began, healed, recovered))
    return Fault("killed", tuple(map(parse_node, nodes)), *times)


@pytest.mark.parametrize(
    ("struck", "pauses"),
    [
        (fault(10.1, 13.0, 16.0, "s0.1"), (10.0, 10.0)),
        (fault(10.1, 13.0, 14.9, "s0.1"), (4.0, 1.0)),
        (fault(10.1, 13.0, 14.9, "s1.0"), (19.0, 17.0)),
        (fault(10.1, 13.0, 14.9, "m.0"), (19.0, 17.0)),
    ],
)
def test_a_pause_is_the_longest_time_without_a_write_in_a_partition(struck: Fault, pauses: tuple[float, float]) -> None:
    history = [write(b"a", each) for each in (0.0, 5.0, 9.9, 10.0, 14.0, 14.5, 15.0, 25.0)]
    history += [write(b"z", each) for each in (0.0, 11.0, 30.0)]
    struck.measure(TWO, [*history, write(b"a", 12.0, "GET"), write(b"a", None)])
    assert (struck.pause_seconds, struck.healed_pause_seconds) == pauses


def test_the_table_has_the_longest_times_of_each_kind() -> None:
    faults = [fault(0, 2, 3, "s0.0"), fault(5, 6, 9, "s0.1")]
    faults[0].pause_seconds, faults[1].healed_pause_seconds = 1.0, 0.5
    assert table(faults)[1].split() == ["killed", "2", "2.00", "3.00", "1.00", "0.50"]


def test_calls_that_were_under_way_in_a_stretch_of_time() -> None:
    times = [(0, 900), (900, 1100), (1500, 1510), (1900, 9000), (2000, 2010)]
    history = [Operation(0, "GET", b"k", None, called * 10**6, ended * 10**6) for called, ended in times]
    calls = Calls(history, 10**9, 2 * 10**9)
    assert (calls.seconds, calls.rate, calls.median, calls.longest) == ([0.01, 0.2, 7.1], 3.0, 0.2, 7.1)
    with pytest.raises(ValueError, match="no call was answered"):
        Calls(history, 10**10, 10**11)


@pytest.mark.parametrize(
    ("pauses", "passes"), [([2.0], True), ([3.5], False), ([0.5, 1.0, 2.0], True), ([0.5, 2.0, 2.0], False)]
)
def test_pauses_after_leader_kills_have_bounds(pauses: list[float], passes: bool) -> None:
    assert leaderkills.judge(pauses, Transcript(None)) is passes


def test_an_effect_of_clocks_counts_unless_the_machine_was_busy() -> None:
    judge_effect(False, 0.0, "clocks")
    judge_effect(False, 9.0, "clocks")
    with pytest.raises(ClusterError, match="clocks"):
        judge_effect(True, 0.0, "clocks")
    with pytest.raises(Undecided, match="the machine was busy"):
        judge_effect(True, 9.0, "clocks")


# --- The clients ------------------------------------------------------------------------------------------------------


class OneStore:
    """Clients that share a dictionary, in place of processes."""

    def __init__(self, count: int) -> None:
        self.clients = [SimpleNamespace(number=number, called_ns=0) for number in range(count)]
        self.data: dict[bytes, bytes] = {}
        self._replies: list[tuple[int, bytes]] = []

    def send(self, number: int, line: bytes) -> None:
        self.clients[number].called_ns = time.monotonic_ns()
        self._replies.append((number, Store.answer(self, line.split())[:-1]))  # type: ignore[arg-type]

    def wait(self, seconds: float) -> list[Completion]:
        replies, self._replies = self._replies, []
        now_ns = time.monotonic_ns()
        return [Completion(number, self.clients[number].called_ns, now_ns, reply) for number, reply in replies]


@pytest.mark.parametrize("loses", [False, True])
def test_a_lost_write_shows_when_clients_read_every_key(loses: bool) -> None:
    clients, out = OneStore(3), Transcript(None)
    run = Run(clients, Plan(3, True, 100, 1, "7", None), None, 60.0, out)  # type: ignore[arg-type]
    run.go()
    if loses:
        clients.data.popitem()
    run.read_back()
    run.go()
    assert {each.key for each in run.history[300:]} == set(run.keys)
    assert judge(run.history, lambda key: True, 10.0, out) is not loses


# --- The thread -------------------------------------------------------------------------------------------------------


class Clients:
    """What the thread sees of a run."""

    def __init__(self) -> None:
        self.history: list[Operation] = []
        self.enough = False
        self.broken = ""


def mischief(act: Callable[[Mischief], Iterator[None]], said: list[str]) -> Mischief:
    return Mischief(Cluster(Topology.local(range(100, 103), 2, None), Path("/nonexistent")), TWO, act, said.append)


def test_it_ends_the_run_of_the_clients() -> None:
    clients, said = Clients(), list[str]()

    def act(mischief: Mischief) -> Iterator[None]:
        mischief.wait_for_calls(1)
        mischief.tell("one")
        yield

    with mischief(act, said).beside(clients) as running:  # type: ignore[arg-type]
        clients.history.append(write(b"k", 1.0))
        running.join()
    assert clients.enough and not clients.broken and running.is_done
    assert len(said) == 1 and said[0].endswith("1 calls answered] one")


def test_it_goes_on_next_to_another_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """With the faults of each run measured in its history."""
    monkeypatch.setattr("tools.faults.mischief.ROUND_SECONDS", 0.0)

    def act(mischief: Mischief) -> Iterator[None]:
        for _ in range(2):
            mischief.faults.append(fault(2.0, 3.0, 4.0, "s0"))
            yield

    running = mischief(act, [])
    for pause in (4.0, 7.0):
        assert not running.is_done
        clients = Clients()
        clients.history += [write(b"a", 1.0), write(b"a", pause)]
        with running.beside(clients):  # type: ignore[arg-type]
            running.join()
        assert clients.enough
    with running.beside(Clients()):  # type: ignore[arg-type]
        running.join()
    assert running.is_done
    assert [each.pause_seconds for each in running.faults] == [3.0, 6.0]


@pytest.mark.parametrize("error", [ClusterError("s0 has ended"), ZeroDivisionError()])
def test_when_it_fails_the_run_fails(error: Exception) -> None:
    def act(mischief: Mischief) -> Iterator[None]:
        yield
        raise error

    running = mischief(act, []).beside(Clients())  # type: ignore[arg-type]
    with pytest.raises(FuzzFailed, match=str(error) or type(error).__name__), running:
        running.join()


def test_it_breaks_off_with_the_run() -> None:
    def act(mischief: Mischief) -> Iterator[None]:
        mischief.wait(3600)
        yield

    with pytest.raises(RuntimeError), mischief(act, []).beside(Clients()):  # type: ignore[arg-type]
        raise RuntimeError
