"""Gives each seed its own mix of faults, which is known as swarm testing.

If all seeds had the same weights, the common faults would keep ending the states that the rare ones need.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping
from random import Random

FACTORS = 0, 0, 1, 1, 1, 5
"""A seed multiplies each fault's weight by one of these."""
EVEN_CHANCE = 0.2
"""Probability that a seed leaves all weights as they are."""
REPAIR_FACTORS = 0.4, 1, 1, 2

Weights = Mapping[Callable[[], None], float]


class Mix:
    """Chooses the faults of one seed."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        factors = (1,) if rng.random() < EVEN_CHANCE else FACTORS
        self._factors = defaultdict[Callable[[], None], int](lambda: rng.choice(factors))
        self._repair_factor = rng.choice(REPAIR_FACTORS)

    def weigh(self, faults: Weights, repairs: Weights) -> dict[Callable[[], None], float]:
        """Return this seed's weights. Those of the faults keep their sum, and no repair is turned off."""
        weights = {fault: weight * self._factors[fault] for fault, weight in faults.items()}
        if not any(weights.values()):
            weights = dict(faults)
        scale = sum(faults.values()) / sum(weights.values())
        scaled = {fault: weight * scale for fault, weight in weights.items()}
        return scaled | {repair: weight * self._repair_factor for repair, weight in repairs.items()}

    def choose(self, faults: Weights, repairs: Weights) -> Callable[[], None]:
        """Return a fault or a repair."""
        weights = self.weigh(faults, repairs)
        return self._rng.choices([*weights], [*weights.values()])[0]
