"""Callers that give up: their clients have a `timeout`, and they cancel any call at any step."""

from collections import Counter
from typing import Any

from twisted.internet.defer import Deferred

from madkv.client.core.write_queue import Write
from madkv.client.twisted.client import TwistedClient
from madkv.wire.writes import KINDS
from tools.sim.reactor import Reactor
from tools.sim.world import World

CHANCES = 0.0, 0.1, 0.3, 0.5
"""The shares of calls that a run's callers cancel."""
TIMEOUTS = None, 0.03, 0.3, 3.0
"""The `timeout` of one client in a run."""
EVENT, STEP = "event", "step"
"""What counts down to a cancellation: timers and arrivals of data in the process, or steps (`tools.sim.steps`)."""
COUNTDOWNS_MAX = (EVENT, 10), (EVENT, 100), (STEP, 3), (STEP, 3)
MUST_HAPPEN = (
    *("timed out", "timed out after sending"),
    *(f"cancelled during {each}" for each in ("put", "transact", "prepare", "commit", "grant", "delete_range")),
)


class Impatience:
    """Cancels some calls of one host."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.chance = 0.0
        """The share of calls that it cancels, unless they finish first."""
        self.counts: Counter[str] = Counter()
        """The events and steps so far."""
        self._due: dict[tuple[str, int], list[tuple[Deferred[Any], TwistedClient]]] = {}

    def limit(self, call: Deferred[Any], client: TwistedClient) -> bool:
        """Decide whether to cancel a call that has just begun, and return the decision."""
        rng = self._world.rng
        if not self.chance or rng.random() >= self.chance:
            return False
        unit, count_max = rng.choice(COUNTDOWNS_MAX)
        self._due.setdefault((unit, self.counts[unit] + rng.randint(1, count_max)), []).append((call, client))
        return True

    def count(self, unit: str, reactor: Reactor) -> None:
        """Count an event or a step, and cancel the calls that are due right after it."""
        self.counts[unit] += 1
        for call, client in self._due.pop((unit, self.counts[unit]), ()):
            reactor.callLater(0, self._cancel, call, client)

    def forget(self) -> None:
        """Forget the calls of a process that was killed."""
        self._due.clear()

    def _cancel(self, call: Deferred[Any], client: TwistedClient) -> None:
        before = _sent_writes(client)
        call.cancel()
        remaining = _sent_writes(client)
        self._world.counts.update(
            f"cancelled during {KINDS[each.kind].name}" for each in before if each not in remaining
        )


def _sent_writes(client: TwistedClient) -> list[Write]:
    """Return the writes whose responses a caller awaits."""
    all_calls = client._calls, *client._calls._dedicated.values()
    writers = [writer for calls in all_calls for writer in calls._writers.values()]
    writes = [each for writer in writers for each in writer.session.waiting if isinstance(each, Write)]
    return [each for each in writes if each.sent_in is not None and not each.is_given_up]
