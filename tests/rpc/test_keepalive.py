"""A machine that does not acknowledge anything, as Linux and other systems tell of it."""

import socket
import sys
from typing import Any

import pytest
from twisted.internet.task import Clock

from madkv.rpc.keepalive import DeadPeerDetector

SECONDS = 2.0


class Handle:
    """A socket of which the system tells what it is told to."""

    def __init__(self) -> None:
        self.sent_again = self.probes = self.waiting = self.silent_ms = self.looks = 0
        self.options: dict[int, int] = {}

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        assert (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO)
        self.looks += 1
        waiting, silent_ms = (number.to_bytes(4, sys.byteorder) for number in (self.waiting, self.silent_ms))
        data = bytes([1, 0, self.sent_again, self.probes]) + bytes(20) + waiting + bytes(28) + silent_ms
        return data[:size]

    def setsockopt(self, level: int, option: int, value: int) -> None:
        assert level == socket.IPPROTO_TCP
        self.options[option] = value


class Watched:
    """A connection that is watched, on a clock."""

    def __init__(self) -> None:
        self.clock, self.handle = Clock(), Handle()
        self.gone: list[float] = []
        clock: Any = self.clock
        self.watch = DeadPeerDetector(clock, self.handle, SECONDS, lambda: self.gone.append(self.clock.seconds()))

    def go_on(self, seconds: float, **facts: int) -> None:
        """Let time pass after data was sent."""
        vars(self.handle).update(facts)
        self.watch.sent()
        for _ in range(int(seconds * 10)):
            self.clock.advance(0.1)


linux = pytest.mark.skipif(sys.platform != "linux", reason="other systems notice it themselves")


@linux
@pytest.mark.parametrize("facts", [{"sent_again": 1}, {"probes": 1}])
def test_a_machine_that_is_gone_is_noticed_once(facts: dict[str, int]) -> None:
    watched = Watched()
    watched.go_on(60, silent_ms=50_000)
    assert not watched.gone, "everything was acknowledged"
    assert not watched.clock.getDelayedCalls(), "there is nothing to wait for"
    watched.go_on(60, silent_ms=50_000, **facts)
    assert len(watched.gone) == 1 and 61 <= watched.gone[0] <= 60 + 1.5 * SECONDS
    assert not watched.clock.getDelayedCalls()


@linux
def test_a_packet_that_is_lost_now_and_then_is_not_a_machine_that_is_gone() -> None:
    watched = Watched()
    for _ in range(20):
        watched.go_on(1, sent_again=1, silent_ms=50_000)
        watched.go_on(1, sent_again=0, silent_ms=900)
    watched.go_on(10, sent_again=3, silent_ms=10)
    assert not watched.gone
    watched.watch.stop()
    assert not watched.clock.getDelayedCalls()


@linux
def test_traffic_needs_no_timer() -> None:
    """Each message is a reason to look after the earlier ones. Only after the last one, a timer does that."""
    watched = Watched()
    for _ in range(20):
        watched.go_on(0.4, waiting=1)
    assert watched.handle.looks == 20
    watched.go_on(60, sent_again=3, silent_ms=50_000)
    assert len(watched.gone) == 1


def test_other_systems_send_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", 0x10, raising=False)
    watched = Watched()
    assert watched.handle.options[0x10] == 1
    assert watched.handle.options[socket.TCP_KEEPCNT] == SECONDS
    assert not watched.clock.getDelayedCalls()
    watched.watch.stop()
