"""A server logs its slow calls, and what each has waited for."""

import re
from collections.abc import Iterator
from typing import Any

import pytest
from twisted.logger import capturedLogs, formatEvent

from madkv.limits import LARGE_CALL_BYTES
from madkv.raft.messages import Append, Heartbeat
from madkv.replica.interfaces import Tuning
from madkv.wire import codec
from madkv.wire.boxes import blob, field
from madkv.wire.turns import key_range
from madkv.wire.two_phase import TransactionId
from tests.replica.stepped import TICK_SECONDS, Group
from tests.server.guarded import Program, serve, table

KEY = field(b"key", b"k")
GET, PUT = (codec.GET, KEY), (b"Put", KEY + blob(b"value", b"v"))
OPEN_SESSION = codec.OPEN_SESSION, field(b"client_id", b"o" * 16)


class Leader:
    """The leader of a group, its program `web`, and its log."""

    def __init__(self, replicas: int, events: Any) -> None:
        self.group = Group(replicas, Tuning(tick_seconds=TICK_SECONDS))
        self.machine = self.group.elect(0)
        self.group.tick(2)
        self.factory = serve(self.group.clock, self.machine.replica)
        self.web = self.program("web")
        self._events = events

    def program(self, name: str | None) -> Program:
        return Program(self.factory, name, self.group.settle).open(str(name).encode().ljust(16))

    def wait(self, seconds: float) -> None:
        self.group.settle()
        self.group.tick(round(seconds / TICK_SECONDS))

    def free_disks(self) -> None:
        for machine in self.group.machines:
            machine.disk.is_fast = True
        self.group.settle()

    @property
    def lines(self) -> list[str]:
        """The lines about slow calls, without their prefix and the address."""
        lines = [re.fullmatch(r"slow call: (.*) at \S+:\d+( .*)", formatEvent(each)) for each in self._events]
        return [each[1] + each[2] for each in lines if each]


@pytest.fixture
def leader() -> Iterator[Leader]:
    with capturedLogs() as events:
        yield Leader(3, events)


@pytest.fixture
def alone() -> Iterator[Leader]:
    with capturedLogs() as events:
        yield Leader(1, events)


@pytest.mark.parametrize(("call", "kind"), [(PUT, "put"), (OPEN_SESSION, "open_session")])
def test_a_write_waits_for_the_quorum_if_the_followers_are_slow(leader: Leader, call: Any, kind: str) -> None:
    for follower in leader.group.machines[1:]:
        follower.disk.is_fast = False
    leader.web.send(*call)
    leader.wait(1)
    leader.free_disks()
    assert leader.lines == [f"{kind} of web took 1.0 s: 1.0 s for a quorum to commit"]


def test_a_read_waits_for_its_read_index_and_is_logged_although_it_fails(leader: Leader) -> None:
    leader.group.lost = Append, Heartbeat
    leader.web.send(*GET)
    leader.group.until(lambda: bool(leader.web.transport.value()))
    assert b"_error" in leader.web.answers()[0]
    (line,) = leader.lines
    assert re.fullmatch(r"get of web took (\S+) s: \1 s for a quorum to confirm the read index", line)


@pytest.mark.parametrize(("seconds", "lines"), [(0.875, []), (1.5, ["put of web took 1.5 s: 1.5 s for the disk"])])
def test_a_write_that_waits_a_second_for_the_disk_is_logged(alone: Leader, seconds: float, lines: list[str]) -> None:
    alone.machine.disk.is_fast = False
    alone.web.send(*PUT)
    alone.wait(seconds)
    alone.free_disks()
    assert alone.web.answers() and alone.lines == lines


def test_a_paused_process_does_not_blame_the_quorum(leader: Leader) -> None:
    leader.web.send(*GET)
    leader.group.clock.rightNow += 1.5
    leader.group.settle()
    assert leader.lines == ["get of web took 1.5 s: 1.5 s for the CPU, as the process was busy or paused"]


def test_a_write_waits_for_entries_to_be_applied(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("madkv.replica.applier.Applier.apply", lambda self: None)
        leader.web.send(*PUT)
        leader.wait(1.375)
    leader.wait(0.125)
    assert leader.lines == ["put of web took 1.5 s: 1.5 s for earlier entries to be applied"]


@pytest.mark.parametrize(("call", "kind"), [(GET, "get"), (PUT, "put")])
def test_a_call_waits_for_a_lock(alone: Leader, call: Any, kind: str) -> None:
    alone.program("other").prepare(b"k", TransactionId(7, 1, 1))
    alone.web.send(*call)
    alone.wait(1)
    assert alone.lines == [f"{kind} of web took 1.0 s: 1.0 s for a lock of a cross-partition transaction"]


def test_a_line_has_each_wait_of_a_call_the_longest_first(alone: Leader) -> None:
    alone.factory.turn_queue.request(("other", 1), {key_range(b"k"): True}, lambda may_try: None, seconds=0.5)
    alone.machine.disk.is_fast = False
    alone.web.send(*PUT)
    alone.wait(1.5)
    alone.free_disks()
    assert alone.lines == ["put of web took 1.5 s: 1.0 s for the disk, 0.5 s for another transaction's turn"]


@pytest.mark.parametrize("gives_up", [False, True])
def test_a_read_waits_for_a_client_that_does_not_read(leader: Leader, gives_up: bool) -> None:
    leader.web.send(*GET)
    leader.web.protocol.pauseProducing()
    leader.wait(2)
    if gives_up:
        leader.web.protocol.connectionLost()
    else:
        leader.web.protocol.resumeProducing()
    leader.group.settle()
    assert leader.lines == ["get of web took 2.0 s: 2.0 s for its client to read earlier responses"]


def test_a_large_write_waits_for_backpressure(alone: Leader) -> None:
    large = b"Put", KEY + blob(b"value", bytes(LARGE_CALL_BYTES))
    small, first = alone.program("small"), alone.program("first")
    alone.machine.disk.is_fast = False
    small.send(*PUT)
    first.send(*large)
    alone.web.send(*large)
    alone.wait(0.5)
    alone.free_disks()
    alone.wait(1)
    assert alone.web.answers()
    assert alone.lines == ["put of web took 1.0 s: 1.0 s for admission, because of backpressure"]


def test_a_call_waits_for_a_new_rights_table(alone: Leader) -> None:
    alone.machine.disk.is_fast = False
    alone.factory.barrier.propose(table(1, is_closed=False))
    alone.web.send(*PUT)
    alone.wait(1)
    alone.free_disks()
    assert alone.lines == ["put of web took 1.0 s: 1.0 s for the latest rights table"]


def test_long_polls_are_not_logged(alone: Leader) -> None:
    watch = codec.fields(start=b"a", before=b"z")
    position = alone.web.call(codec.WATCH, watch)[b"position"]
    alone.web.send(codec.WATCH, watch + codec.fields(after=position, seconds=10))
    operator = Program(alone.factory, None)
    operator.send(codec.SAMPLE, codec.fields(ms=2000))
    alone.wait(2)
    assert not alone.web.answers()
    alone.program("writer").call(*PUT)
    alone.wait(0.5)
    assert alone.web.answers() and b"sample" in operator.answers()[0]
    assert not alone.lines


def test_lines_are_throttled_for_each_program(alone: Leader) -> None:
    plain = alone.program(None)
    for _ in range(2):
        alone.machine.disk.is_fast = False
        for client in alone.web, alone.web, alone.web, plain:
            client.send(*PUT)
        alone.wait(1)
        alone.free_disks()
    took = "took 1.0 s: 1.0 s for the disk"
    assert alone.lines == [
        f"put of web {took}",
        f"put of a client {took}",
        f"put of web {took} (2 similar lines suppressed)",
        f"put of a client {took}",
    ]
