"""Dead-peer detection, on Linux and on other systems."""

import socket
import sys
from typing import Any

import pytest
from twisted.internet.task import Clock

from madkv.rpc.keepalive import DeadPeerDetector

SECONDS = 2.0


class Handle:
    """A fake socket with scripted TCP_INFO values."""

    def __init__(self) -> None:
        self.sent_again = self.probes = self.waiting = self.unsent = self.silent_ms = self.polls = 0
        self.options: dict[int, int] = {}

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        assert (level, option) == (socket.IPPROTO_TCP, socket.TCP_INFO)
        self.polls += 1
        waiting, silent_ms = (number.to_bytes(4, sys.byteorder) for number in (self.waiting, self.silent_ms))
        data = bytes([1, 0, self.sent_again, self.probes]) + bytes(20) + waiting + bytes(28) + silent_ms
        return (data + bytes(84) + self.unsent.to_bytes(4, sys.byteorder))[:size]

    def setsockopt(self, level: int, option: int, value: int) -> None:
        assert level == socket.IPPROTO_TCP
        self.options[option] = value


class Monitored:
    """A monitored connection on a fake clock."""

    def __init__(self) -> None:
        self.clock, self.handle = Clock(), Handle()
        self.gone: list[float] = []
        clock: Any = self.clock
        self.detector = DeadPeerDetector(clock, self.handle, SECONDS, lambda: self.gone.append(self.clock.seconds()))

    def send_and_wait(self, seconds: float, **facts: int) -> None:
        """Send data, then advance the clock."""
        vars(self.handle).update(facts)
        self.detector.sent()
        for _ in range(int(seconds * 10)):
            self.clock.advance(0.1)


linux = pytest.mark.skipif(sys.platform != "linux", reason="other systems use only keepalive probes")


@linux
@pytest.mark.parametrize("facts", [{"sent_again": 1}, {"probes": 1}])
def test_a_dead_host_is_reported_once(facts: dict[str, int]) -> None:
    monitored = Monitored()
    monitored.send_and_wait(60, silent_ms=50_000)
    assert not monitored.gone, "everything was acknowledged"
    assert not monitored.clock.getDelayedCalls(), "there is nothing to wait for"
    monitored.send_and_wait(60, silent_ms=50_000, **facts)
    assert len(monitored.gone) == 1 and 61 <= monitored.gone[0] <= 60 + 1.5 * SECONDS
    assert not monitored.clock.getDelayedCalls()


@linux
def test_occasional_packet_loss_is_not_a_dead_host() -> None:
    monitored = Monitored()
    for _ in range(20):
        monitored.send_and_wait(1, sent_again=1, silent_ms=50_000)
        monitored.send_and_wait(1, sent_again=0, silent_ms=900)
    monitored.send_and_wait(10, sent_again=3, silent_ms=10)
    assert not monitored.gone
    monitored.detector.stop()
    assert not monitored.clock.getDelayedCalls()


@linux
def test_traffic_needs_no_timer() -> None:
    """Each message triggers a check on the earlier ones. A timer fires only after the last message."""
    monitored = Monitored()
    for _ in range(20):
        monitored.send_and_wait(0.4, waiting=1)
    assert monitored.handle.polls == 20
    monitored.send_and_wait(60, sent_again=3, silent_ms=50_000)
    assert len(monitored.gone) == 1


@linux
def test_a_last_message_that_the_local_firewall_holds_back_is_noticed() -> None:
    """Linux counts it as unsent, and begins to probe only later. It sends no keepalive probes meanwhile."""
    monitored = Monitored()
    monitored.send_and_wait(0.2, unsent=100, silent_ms=50_000)
    monitored.handle.probes = 1
    monitored.clock.pump(40 * [0.1])
    assert len(monitored.gone) == 1


@linux
def test_the_kernel_probes_an_idle_connection_without_a_timer() -> None:
    """Followers send each other nothing, and Linux's default is to probe after two hours."""
    clock: Any = Clock()
    with socket.socket() as handle:
        DeadPeerDetector(clock, handle, SECONDS, pytest.fail)
        idle, interval, count = (
            handle.getsockopt(socket.IPPROTO_TCP, option)
            for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        )
    assert idle + interval * count <= 6
    assert count >= 5, "occasional packet loss must not close it"
    assert not clock.getDelayedCalls()


def test_macos_uses_tcp_keepalive_probes_instead_of_a_timer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", 0x10, raising=False)
    monitored = Monitored()
    assert monitored.handle.options[0x10] == 1
    assert monitored.handle.options[socket.TCP_KEEPCNT] == SECONDS
    assert not monitored.clock.getDelayedCalls()
    monitored.detector.stop()
