"""A network whose messages are slow enough to be seen, delayed and dropped on their way."""

from collections.abc import Callable
from functools import partial

import attrs

from madkv.raft.messages import Message
from tools.lab.session import BadSession
from tools.sim.world import Network, Planned, World
from tools.trace.events import Arrow

SECONDS_MIN, SECONDS_MAX = 0.04, 0.06
"""How long a message takes. The shortest election time-out is ten times as long."""
DELAY_SECONDS = 0.2


@attrs.define(eq=False)
class Flight:
    """A message on its way. It has made `share` of the way at the time `since`, and arrives at `until`."""

    number: int
    sender: int
    to: int
    arrive: Callable[[], None]
    message: Message | None
    """None for a client's call or its answer."""
    arrow: Arrow
    since: float
    until: float
    is_lost: bool
    share: float = 0.0
    landing: Planned | None = None


class SlowNetwork(Network):
    """Keeps each message until it arrives."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._clock = world
        self._sent = 0
        self.flights: dict[int, Flight] = {}
        """The messages on their way, by number."""

    def send(
        self, sender: int, to: int, arrive: Callable[[], None], size_bytes: int = 0, *, may_repeat: bool = True
    ) -> None:
        """Send a message. `arrive` comes from the recorder, and has the arrow that tells of the message."""
        assert isinstance(arrive, partial)
        arrow, message, *_ = arrive.args
        now, seconds = self._clock.now, self._clock.chance.uniform(SECONDS_MIN, SECONDS_MAX)
        is_lost = (sender, to) in self.cut
        self._sent += 1
        flight = Flight(self._sent, sender, to, arrive, message, arrow, now, now + seconds, is_lost)
        self.flights[flight.number] = flight
        self._plan(flight)

    def _plan(self, flight: Flight) -> None:
        flight.landing = self._clock.later(flight.until - self._clock.now, self._land, flight)

    def _land(self, flight: Flight) -> None:
        del self.flights[flight.number]
        if not flight.is_lost:
            flight.arrive()

    def change_link(self, one: int, other: int, *, is_cut: bool) -> None:
        """Cut or mend a link in both directions. The messages that are on their way on a link are lost with it."""
        ways = {(one, other), (other, one)}
        if is_cut == (ways <= self.cut):
            raise BadSession(f"this link {'is cut already' if is_cut else 'works'}")
        self.cut ^= ways
        for flight in self.flights.values():
            flight.is_lost |= (flight.sender, flight.to) in self.cut

    def flight(self, number: int) -> Flight:
        """Return a message that is on its way."""
        flight = self.flights.get(number)
        if flight is None or flight.is_lost:
            raise BadSession(f"message {number} is not on its way")
        return flight

    def delay(self, flight: Flight) -> None:
        """Let a message take longer."""
        now = self._clock.now
        flight.share += (1 - flight.share) * (now - flight.since) / (flight.until - flight.since)
        flight.since, flight.until = now, flight.until + DELAY_SECONDS
        assert flight.landing is not None
        flight.landing.cancel()
        self._plan(flight)
