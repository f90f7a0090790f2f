"""The base class of simulated callers, which issue sequential calls in bursts."""

from tools.sim.world import ScheduledCall, World

REST_SECONDS_MAX = 1.5


class CallLoop:
    """Issues sequential calls. Subclasses start one in `_begin_call`, and call `_rest` when it completes."""

    rest_chance = 0.2
    """Probability of a long pause. Pauses stretch the workload so that it overlaps the last faults."""

    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self.number = number
        self._values = 0
        self._is_idle = True
        self._pause: ScheduledCall | None = None
        self.done = 0
        self.wanted = 0
        """Total number of calls to issue."""

    @property
    def is_done(self) -> bool:
        """Whether all `wanted` calls have completed."""
        return self.done >= self.wanted

    def resume(self) -> None:
        """Issue calls until `wanted` have completed."""
        if self._is_idle and not self.is_done:
            self._is_idle = False
            self._begin_call()

    def call_once(self) -> None:
        """Issue one further call, now."""
        self.wanted += 1
        self.hurry()
        self.resume()

    def hurry(self) -> None:
        """End the pause before the next call, if the loop is in one."""
        if self._pause is not None and self._pause.active():
            self._pause.cancel()
            self._next_call()

    def _begin_call(self) -> None:
        """Start the next call."""
        raise NotImplementedError

    def _next_call(self) -> None:
        if self.is_done:
            self._is_idle = True
        else:
            self._begin_call()

    def _rest(self, calls: int = 1) -> None:
        """Count completed calls, and start the next one after a pause."""
        self.done += calls
        rng = self._world.rng
        rest = REST_SECONDS_MAX if rng.random() < self.rest_chance else 0.01
        self._pause = self._world.later(rng.uniform(0, rest), self._next_call)
