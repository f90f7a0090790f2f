"""Simulated callers, which make one call after another and pause between bursts of calls."""

from tools.sim.world import World

REST_SECONDS_MAX = 1.5


class CallLoop:
    """Makes calls one after another. Subclasses make the next one in `_begin_call`, and call `_rest` at its end."""

    rest_chance = 0.2
    """The probability of a longer pause. With pauses, there are still calls when the last faults happen."""

    def __init__(self, world: World, number: int) -> None:
        self._world = world
        self.number = number
        self._values = 0
        self._is_idle = True
        self.done = 0
        self.wanted = 0
        """The total number of calls to make."""

    @property
    def is_done(self) -> bool:
        """Return whether all `wanted` calls were made."""
        return self.done >= self.wanted

    def resume(self) -> None:
        """Make calls until there are `wanted` ones."""
        if self._is_idle and not self.is_done:
            self._is_idle = False
            self._begin_call()

    def _begin_call(self) -> None:
        """Make the next call."""
        raise NotImplementedError

    def _next_call(self) -> None:
        if self.is_done:
            self._is_idle = True
        else:
            self._begin_call()

    def _rest(self, calls: int = 1) -> None:
        """Note that some calls have ended, and make the next one after a pause."""
        self.done += calls
        rng = self._world.rng
        rest = REST_SECONDS_MAX if rng.random() < self.rest_chance else 0.01
        self._world.later(rng.uniform(0, rest), self._next_call)
