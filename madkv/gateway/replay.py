"""The time and the random numbers that commands see.

Commands run again after each fetch. A script may derive a key from TIME or from a random number, and would then ask for
a new key in every run. So both are recorded, and replayed in the next run.
"""

import secrets
import time


class Clock:
    """Unix time that never gives the same reading twice in a row: scripts use the microsecond as a unique name."""

    def __init__(self) -> None:
        self._last_us = 0

    def read_us(self) -> int:
        """Return the time in microseconds."""
        while (now_us := time.time_ns() // 1000) == self._last_us:
            pass
        self._last_us = now_us
        return now_us


class Random:
    """The generator `drand48` of POSIX, so a script that calls `math.randomseed` gets the same numbers as in Redis."""

    def __init__(self, state: int) -> None:
        self._state = state

    @classmethod
    def from_seed(cls, seed: int) -> "Random":
        """Return the generator that `srand48` sets up."""
        return cls((seed & 0xFFFF_FFFF) << 16 | 0x330E)

    def next(self) -> int:
        """Return an integer from 0 to 2**31 - 1."""
        self._state = (self._state * 0x5DEECE66D + 0xB) % 2**48
        return self._state >> 17


class Recording:
    """What the runs of one attempt at a transaction have drawn."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._times_us: list[int] = []
        self._random_states: dict[int, int] = {}

    def time_us(self, number: int) -> int:
        """Return a run's reading of the clock with this number. A run asks for them in order, from 0."""
        if number == len(self._times_us):
            self._times_us.append(self._clock.read_us())
        return self._times_us[number]

    def forget_times(self) -> None:
        """Let the next run read the clock anew."""
        self._times_us.clear()

    def random(self, command_number: int) -> Random:
        """Return the generator of a run's command, which is independent of those of its other commands."""
        return Random(self._random_states.setdefault(command_number, secrets.randbits(48)))


def now_ms() -> int:
    """Return the Unix time in milliseconds."""
    return time.time_ns() // 10**6
