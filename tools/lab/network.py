"""A network slow enough that the user can watch, delay and drop messages in flight."""

from collections.abc import Callable
from functools import partial

import attrs

from madkv.raft.messages import Message
from tools.lab.session import BadSession
from tools.sim.trace.events import Arrow
from tools.sim.world import Network, ScheduledCall, World

LATENCY_SECONDS_MIN, LATENCY_SECONDS_MAX = 0.04, 0.06
"""One-way latency, far below the election timeout of 1 to 2 s."""
DELAY_SECONDS = 0.2


@attrs.define(eq=False)
class Flight:
    """A message in flight. It had covered the fraction `progress` of its path at `since`, and arrives at `until`."""

    number: int
    sender: int
    to: int
    arrive: Callable[[], None]
    message: Message | None
    """None for a client request or response."""
    arrow: Arrow
    since: float
    until: float
    is_lost: bool
    progress: float = 0.0
    delivery: ScheduledCall | None = None


class SlowNetwork(Network):
    """Tracks every message until it is delivered or lost."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._clock = world
        self._sent = 0
        self.flights: dict[int, Flight] = {}
        """The messages in flight, by number."""

    def send(
        self, sender: int, to: int, arrive: Callable[[], None], size_bytes: int = 0, *, may_repeat: bool = True
    ) -> None:
        """Send a message. `arrive` is the recorder's wrapper, bound to the message and its trace arrow."""
        assert isinstance(arrive, partial)
        arrow, message, *_ = arrive.args
        now, latency = self._clock.now, self._clock.rng.uniform(LATENCY_SECONDS_MIN, LATENCY_SECONDS_MAX)
        is_lost = (sender, to) in self.cut
        self._sent += 1
        flight = Flight(self._sent, sender, to, arrive, message, arrow, now, now + latency, is_lost)
        self.flights[flight.number] = flight
        self._schedule(flight)

    def _schedule(self, flight: Flight) -> None:
        flight.delivery = self._clock.later(flight.until - self._clock.now, self._deliver, flight)

    def _deliver(self, flight: Flight) -> None:
        del self.flights[flight.number]
        if not flight.is_lost:
            flight.arrive()

    def set_link(self, one: int, other: int, *, is_down: bool) -> None:
        """Take a link down or restore it, in both directions. Messages in flight on a failed link are lost."""
        directions = {(one, other), (other, one)}
        if is_down == (directions <= self.cut):
            raise BadSession(f"the link is already {'down' if is_down else 'up'}")
        self.cut ^= directions
        for flight in self.flights.values():
            flight.is_lost |= (flight.sender, flight.to) in self.cut

    def flight(self, number: int) -> Flight:
        """Return a message in flight. Raises BadSession if it was delivered or lost."""
        flight = self.flights.get(number)
        if flight is None or flight.is_lost:
            raise BadSession(f"message {number} is not in flight")
        return flight

    def delay(self, flight: Flight) -> None:
        """Postpone the delivery of a message by DELAY_SECONDS."""
        now = self._clock.now
        flight.progress += (1 - flight.progress) * (now - flight.since) / (flight.until - flight.since)
        flight.since, flight.until = now, flight.until + DELAY_SECONDS
        assert flight.delivery is not None
        flight.delivery.cancel()
        self._schedule(flight)
