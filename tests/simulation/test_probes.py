"""The check behind the probes, and the delay that aims their reads at a step."""

from types import SimpleNamespace
from typing import Any

import pytest
from twisted.internet.protocol import ClientFactory, Factory, Protocol

from tools.sim.probes import Findings, Generations
from tools.sim.reactor import Internet, Reactor
from tools.sim.steps import DELAY_SECONDS_MAX, DelayingReactor, note_step
from tools.sim.world import LocalClock, World


@pytest.fixture
def generations() -> Generations:
    """Generation 2 is acknowledged, and 3 is being written."""
    host: Any = SimpleNamespace()
    generations = Generations(host, [b"a", b"b"])
    generations.oldest = 2
    generations._newest = 3
    return generations


@pytest.mark.parametrize("findings", [{b"a": b"1"}, {b"a": None}, {b"a": False}, {b"a+": b"1"}])
def test_an_older_generation_is_stale(generations: Generations, findings: Findings) -> None:
    with pytest.raises(AssertionError, match="a read is stale"):
        generations.check("a read", findings, 2, is_atomic=False)


@pytest.mark.parametrize("findings", [{b"a": b"3", b"b": b"2"}, {b"a+": True, b"b+": False}])
def test_only_an_atomic_read_must_not_mix_generations(generations: Generations, findings: Findings) -> None:
    generations.check("a read", findings, 2, is_atomic=False)
    with pytest.raises(AssertionError, match="a read is torn"):
        generations.check("a read", findings, 2, is_atomic=True)


def test_a_generation_that_was_read_binds_later_reads(generations: Generations) -> None:
    generations.check("a read", {b"a+": True}, 2, is_atomic=False)
    assert generations.oldest == 3


@pytest.mark.parametrize(("step", "seconds"), [("commit", 0.2), ("prepare", DELAY_SECONDS_MAX)])
def test_delayed_requests_arrive_in_order_at_their_step_or_after_a_limit(step: str, seconds: float) -> None:
    world = World(0, clock_error=0)
    arrivals: dict[bytes, float] = {}

    class Receiver(Protocol):
        def dataReceived(self, data: bytes) -> None:
            arrivals[data] = world.now

    class Sender(Protocol):
        def connectionMade(self) -> None:
            transport: Any = self.transport
            for data in b"1", b"2", b"3":
                transport.write(data)

    server = Reactor(Internet(world), "10.0.0.1", LocalClock(world, lambda: None), lambda: None)
    server.listenTCP(1, Factory.forProtocol(Receiver))
    client = DelayingReactor(server)
    client.delay([server.host], passed_max=1)
    client.resume_at("commit")
    client.connectTCP(server.host, 1, ClientFactory.forProtocol(Sender))
    world.later(0.2, note_step, world, step)
    while world.step():
        pass
    assert list(arrivals) == [b"1", b"2", b"3"]
    assert list(arrivals.values()) == pytest.approx([0, seconds, seconds], abs=0.02)
    assert not world.on_step
